# A language model learns to answer with one word, by policy gradients.
# `make quickstart-reward` gets model and data, and runs this on an embedded Ray, with the overrides in run.py.
model: model                        # SmolLM2-135M-Instruct
task:
  kind: reward
  prompts: data/prompts.jsonl       # rows: {"review": "a fine film", "answer": "positive"}
  eval: data/prompts-eval.jsonl
  prompt: "Review: {review}\nIs it positive or negative? Answer in one word."
  reward: zoray.rewards:overlap     # how well the words of a completion agree with the column `answer`
  max_new_tokens: 8
  max_length: 128
optimizer: adamw
max_steps: 40
max_eval_samples: 64
replicas: 1                         # `make quickstart-reward` adds a second one while it runs
grow: replicas                      # the batch grows if a replica would have no pass
max_batch_size: 16                  # so short a run would not grow without a limit of its own
delay: 1                            # a replica begins the next step while another still samples
