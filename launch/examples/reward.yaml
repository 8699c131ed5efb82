# A chat model learns to write a subject line in the customer's own words, by policy gradients.
#   zoray train run.yaml
model: HuggingFaceTB/SmolLM2-135M-Instruct   # a name on the Hugging Face hub, or a folder
task:
  kind: reward
  prompt: "Message: {message}\nWrite a subject line for it."
  reward: rewards:own_words        # a function in rewards.py, beside this file
  train: train.jsonl
  eval: eval.jsonl                 # held out
  max_new_tokens: 6
optimizer: adamw                   # the recipe: LoRA on all linear layers
grow: replicas                     # in a long run, more replicas make a larger batch, and so fewer steps
max_steps: 12
