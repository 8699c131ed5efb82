# A chat model learns to pass customers' messages on to the right team.
#   zoray train run.yaml
model: HuggingFaceTB/SmolLM2-135M-Instruct   # a name on the Hugging Face hub, or a folder
task:
  kind: causal_lm
  text_column: messages    # the assistant's turns are trained
  train: train.jsonl
  eval: eval.jsonl         # held out
optimizer: adamw           # the recipe: LoRA on all linear layers; `trainable: {lora: {r: 8}}` raises its rank
batch_size: 8
grow: replicas             # in a long run, more replicas make a larger batch, and so fewer steps
max_steps: 10
