"""The replicas of a run. `fleet` and `handshake` work on any transport, and most of the rest is Ray's."""
