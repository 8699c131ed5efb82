"""All that passes between a coordinator and its replicas, as bytes, whatever carries them.

Read `records` first. This folder may import `zoray`, and of its neighbors `protocol` and `membership`.
"""
