"""`memory.kind: pipeline`: each shard keeps some blocks for good, and only the hidden states at the cuts travel.

All shards run the same code on the same batches, and each runs the model's own `forward`. A block that is held
elsewhere hands its input on. So the blocks compute with a resident replica's shapes, and give its bits.

| module | job |
|---|---|
| `cuts` | which shard holds which blocks |
| `channel` | tensors between two shards, over gloo, beside their work |
| `relay` | the hooks that send and receive within a forward, and within its backward pass |
| `survey` | the self-check that blocks share only their hidden states |
| `store` | the weight store |

`zoray.model.weights.own_blocks` loads a shard's blocks. `torch.distributed.pipelining` is not used: it needs a module
for each stage, takes the shapes of all micro-batches from the first, and runs the loop itself. Here each pass has its
own length, and the loops are those of calibration, the self-check and generation. Backward passes take the order of its
`Schedule1F1B` (`shards.overlap`).

Read `store` first. This folder may import what `zoray.shards` may, and its neighbors there that do not import it.
"""
