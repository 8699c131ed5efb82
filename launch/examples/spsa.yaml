# A language model learns which team a customer's message is for, without a backward pass.
#   zoray train run.yaml
model: HuggingFaceTB/SmolLM2-135M-Instruct   # a name on the Hugging Face hub, or a folder
task:
  kind: classification
  prompt: "Message: {text}\nTeam:"
  label_words: {account: account, billing: billing, shipping: shipping, technical: technical}
  train: train.jsonl
  eval: eval.jsonl         # held out
  max_length: 64
estimator: spsa            # zeroth-order: the memory of inference, also with `quantization: {bits: 4}`
trainable: calibrated      # LoRA whose A comes from the first examples
grow: replicas             # more replicas make a larger batch, and so a shorter run
max_steps: 15
