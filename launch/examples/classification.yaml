# An encoder with a new head learns which team a customer's message is for.
#   zoray train run.yaml
model: sentence-transformers/all-MiniLM-L6-v2   # a name on the Hugging Face hub, or a folder
task:
  kind: classification
  text_column: text
  label_column: label
  train: train.jsonl
  eval: eval.jsonl         # held out
optimizer: adamw           # the recipe: LoRA on all linear layers, and the head
grow: replicas             # in a long run, more replicas make a larger batch, and so fewer steps
max_steps: 40
