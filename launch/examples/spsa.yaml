# A language model learns which team a customer's message is for, without a backward pass.
#   zoray train run.yaml
model: HuggingFaceTB/SmolLM2-135M-Instruct   # a name on the Hugging Face hub, or a folder
task:
  kind: classification
  prompt: "Message: {text}\nTeam:"
  label_words: {account: account, billing: billing, shipping: shipping, technical: technical}
  train: train.jsonl
  eval: eval.jsonl         # held out
estimator: spsa            # zeroth-order: the memory of inference, also with `quantization: {bits: 4}`
trainable: head            # the recipe: a linear probe, by the method bold_driver. For text or rewards: calibrated
