"""Turns data files into batches.

1. `source` and `readers` read the rows of files.
2. `encoders` tokenize rows into examples, a `split` at a time. Chats go through `chat` first.
   `parallel` spreads that over the workers of a `preparation`.
3. `parts` keeps them in the machine's cache and with the run. `examples` reads and shuffles them.
4. `tasks` collate examples into batches. `load` opens the task of a run.

Read `load` first. This folder may import all other folders of `zoray` but `inference`, `run`, `run_file` and `step`.
"""

from zoray.schema import RunConfig
from zoray.schema.replica_keys import DataKeys

DataConfig = DataKeys | RunConfig
"""The keys that these modules read. Commands and users' classes pass a whole configuration."""
