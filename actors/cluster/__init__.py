"""The replicas of a run. `fleet`, `handshake` and `dispatch` work on any transport, and most of the rest is Ray's."""
