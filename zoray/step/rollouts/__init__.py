"""Stage 2, the samples: what a pass learns from, if that is more than its examples.

`source` has the interface, and the reference model's scores. In a reward task, the `player` samples `episodes`, with
`zoray.generation`. Tools reply between turns in `tool_loop`. Then `scoring` asks each `scorer`:
a `reward_function`, a `reward_model`, a `judge` or a `teacher`. A policy gradient uses all this in `groups`, and SPSA
in `rewards`.

Read `source` first. This folder may import what `zoray.step` may, and of its neighbors `records` and `pacing`.
"""
