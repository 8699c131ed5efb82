# A language model learns to make a number from three others. The reward is a function in countdown.py.
#   python configs/reward/make_data.py && zoray train configs/reward/countdown.yaml
model: ../quickstart/model
task:
  kind: reward
  prompts: data/countdown.jsonl           # rows: {"prompt": "Use 2, 3 and 4 ...", "numbers": [2, 3, 4], "target": 10}
  eval: data/countdown-eval.jsonl
  reward: countdown:reward
  max_new_tokens: 16
  max_length: 128
optimizer: adamw
max_steps: 40
replicas: 2
grow: replicas
delay: 1                                  # a replica begins the next step while another still samples
