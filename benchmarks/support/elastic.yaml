# A real model with short steps, so that a run has many.
model: HuggingFaceTB/SmolLM2-135M-Instruct
trainable: {lora: {r: 8}}
task: {kind: causal_lm, train: given-by-the-script.jsonl, max_length: 16}
method: curvature
directions: 4
directions_per_pass: 1
per_direction_batch_size: 1
lr_scheduler_type: constant
max_steps: 1000000
