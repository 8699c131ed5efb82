"""From data files to batches.

1. `source` and `readers` read the rows of files.
2. `encoders` tokenize rows into examples. Chats go through `messages` and `template` first.
3. `examples` caches them in one memory-mapped file per machine.
4. A `base.Task` collates examples into batches, in the order of `sampling`. `load` opens the task of a run.
"""
