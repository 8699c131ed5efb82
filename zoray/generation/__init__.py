"""The one generator: for rollouts, episodes, evolution strategies, scores, `predict`, `answers` and `serve`.

| module | job |
|---|---|
| `completion`, `text` | one completion while it is generated: its text, and where it ends |
| `sampler` | draws a token from the logits, on their device |
| `cache` | the keys and values, in pages that rows share |
| `forward`, `paged_attention` | one forward on that cache, with training's record of rows |
| `packed` | continuous batching: which rows each forward reads. On a GPU, a token is one replay |
| `self_check` | whether a model allows that |
| `padded`, `settings` | transformers' `generate`, for the other models |
| `decoder` | both ways, for rows that join and leave at any token |
| `generator`, `turns`, `kept` | both ways, for the fixed batches of training |

Read `packed` first. This folder may import `zoray.model` and all below it.
"""

PAGE = 64
"""Slots in a page of the cache. With 16, a CPU's attention takes half as long again."""
