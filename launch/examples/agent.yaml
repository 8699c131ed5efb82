# A chat model learns to look an order up, and to answer with what it finds: episodes of two turns.
#   zoray train run.yaml
model: HuggingFaceTB/SmolLM2-135M-Instruct   # a name on the Hugging Face hub, or a folder
task:
  kind: reward
  prompt: "Look up order {order}."
  environment: orders:Orders       # a class in orders.py, beside this file
  train: train.jsonl
  eval: eval.jsonl                 # held out
  max_turns: 2
  max_new_tokens: 8                # in each turn
  max_length: 128                  # of a whole episode
optimizer: adamw                   # the recipe: LoRA on all linear layers
grow: replicas                     # in a long run, more replicas make a larger batch, and so fewer steps
max_steps: 20
