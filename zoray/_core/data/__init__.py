"""Turns data files into batches.

1. `source` and `readers` read the rows of files.
2. `encoders` tokenize rows into examples. Chats go through `chat` first.
3. `examples` caches them in one memory-mapped file per machine.
4. `tasks` collate examples into batches, in the order of `sampling`. `load` opens the task of a run.
"""
