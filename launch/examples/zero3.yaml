# SPSA on ZeRO-3 shards: a language model learns which team a customer's message is for, without a backward pass.
# The machines that train need DeepSpeed, which is Zoray's extra `zero3`. With GPUs, each shard takes one.
#   zoray submit run.yaml run_name=first --address HEAD:8265
#   zoray scale first 4 --address HEAD:8265
#   zoray watch first --address HEAD:8265
#   zoray export first --adapter --to adapter --address HEAD:8265
model: HuggingFaceTB/SmolLM2-135M-Instruct   # a name on the Hugging Face hub, or a folder
task:
  kind: classification
  prompt: "Message: {text}\nTeam:"
  label_words: {account: account, billing: billing, shipping: shipping, technical: technical}
  train: train.jsonl               # 280 model-generated messages
  eval: eval.jsonl                 # 120 more, held out
estimator: spsa                    # zeroth-order: replicas exchange one byte for each direction
trainable: calibrated              # the recipe: LoRA whose A comes from the first examples, by the method grouped
memory: {kind: zero3, shards: 2}   # a replica is two processes, each with half of every weight
replicas: 1
grow: replicas                     # in a long run, more replicas make a larger batch, and so fewer steps
max_steps: 30
eval_steps: 10
