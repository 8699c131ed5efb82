"""The Ray actors of a run: one `coordinator`, and the `replica`s that it commands.

A replica is a copy of the model that runs *passes* (micro-batches). The coordinator assigns the passes, and combines
their results into a *commit*, the update that every replica applies.

Read `coordinator/loop.py` first. docs/design.md follows one step from there to a replica and back, file by file.
To follow a replica from its start to its first pass, read `transport/records.py` and `fleet/joining.py`.
To follow a guest, begin with `launch.joining.life`. This package may import `zoray` and Ray, and not `launch`.
"""
