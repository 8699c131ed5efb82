"""Stage 4, the codec: a pass's gradient as a message of a byte or less for each slope, and the sum of such messages.

| codec | a message holds | for |
|---|---|---|
| `slopes.SlopeCodec` | an adapter's whole gradient, in a few bits a weight | AdamW |
| `sketches.SketchCodec` | a small sketch of each matrix's gradient, in bytes | Muon |
| `scalars.ScalarCodec` | one byte for each direction | SPSA |

`rounding` is the format of AdamW's slopes. Reducers run `jobs` on their `slices` of the messages: they read them with
`columns`, and add them up in `running_sum`. `signal` measures the gradient's noise from a step's passes.

The coordinator imports these modules too, so they import torch only inside of what replicas call.

Read `base` first. This folder may import what `zoray.step` may, and of its neighbors `records` and `pacing`.
"""
