# A language model learns to answer with one word, and nothing else.
#   python configs/reward/make_data.py && zoray train configs/reward/one-word.yaml
model: ../quickstart/model
task:
  kind: reward
  prompts: data/one_word.jsonl            # rows: {"review": "a fine film", "answer": "positive"}
  eval: data/one_word-eval.jsonl
  prompt: "Review: {review}\nIs it positive or negative? Answer in one word."
  reward: zoray.rewards:overlap           # how well the words of a completion agree with the column `answer`
  max_new_tokens: 10
  max_length: 128
optimizer: adamw
max_steps: 200
replicas: 2
grow: replicas
delay: 1                                  # a replica begins the next step while another still samples
