# A language model learns to answer in JSON that fits a schema, without any text around it.
#   python configs/reward/make_data.py && zoray train configs/reward/people.yaml
model: ../quickstart/model
task:
  kind: reward
  prompts: data/people.jsonl              # rows: {"text": "Tom is 51 and lives in Lima.", "schema": {...}}
  eval: data/people-eval.jsonl
  prompt: "{text}\nReturn the city and the age as JSON."
  reward: zoray.rewards:valid_json
  max_new_tokens: 32
  max_length: 128
optimizer: adamw
max_steps: 20
max_eval_samples: 64
replicas: 2
grow: replicas
delay: 1                                  # a replica begins the next step while another still samples
