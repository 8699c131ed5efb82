"""The keys of a run as pydantic models, with their defaults and checks. `zoray.run_file` reads them from a file.

Read `keys` first, then `defaults`, which has a table for each recipe, and `run`. Tables here say what each trainable,
estimator, optimizer, loss, engine, kind of memory and task means for a run. Their classes are in higher layers.

Of the folders of `zoray`, this one may import `spsa`, `user_code`, `ledger`, `rewards` and `system`.
"""

from zoray.schema.run import RunConfig as RunConfig
