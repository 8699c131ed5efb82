# configs/quickstart/one-word.yaml with the paths of the image.
run_name: first-run
metrics_port: 9464
model: /opt/zoray/configs/quickstart/model
task:
  kind: reward
  prompts: /opt/zoray/configs/quickstart/data/prompts.jsonl
  eval: /opt/zoray/configs/quickstart/data/prompts-eval.jsonl
  prompt: "Review: {review}\nIs it positive or negative? Answer in one word."
  reward: zoray.rewards:overlap
  max_new_tokens: 8
  max_length: 128
optimizer: adamw
max_steps: 40
max_eval_samples: 64
replicas: 2
grow: replicas # each further replica adds a pass of two prompts to a step
max_batch_size: 16 # so short a run would not grow without a limit of its own
delay: 1 # a replica begins the next step while another still samples
