"""The engine that says what a loaded model makes of some rows. `predict`, `answers`, `eval` and `serve` all use it.

| module | job |
|---|---|
| `forms` | which columns a row needs, and how much of it is read |
| `questions`, `prompts` | rows as tokens, by the encoders of training |
| `network` | the model with the products of training, and its adapters merged |
| `scoring` | the scores of classes and choices, in batches of like rows |
| `held_out` | the run's objective on held-out batches |
| `engine` | all of these, from a stream of rows to predictions |
| `metrics`, `answered_rows` | `task.metrics`: the user's functions score the answers to held-out rows |
| `on_replica` | the engine on a replica that is training, also on shards |

Completions come from `zoray.generation`. The engine never changes the model's weights. The code of a model card
(`zoray.run.usage`) is its oracle in the tests.

Read `engine` first. This folder may import all other folders of `zoray`.
"""
