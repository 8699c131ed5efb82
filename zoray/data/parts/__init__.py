"""How tokenized examples are kept: in parts with an index, in a machine's cache and with the run.

Read `index` first. This folder may import what `zoray.data` may, and of its neighbors `prompting`, `shuffle`, `source`,
`tokens`, `chat`, `labels`, `readers`, `cells` and `dependencies`.
"""
