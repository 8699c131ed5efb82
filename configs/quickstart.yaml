# A second example with the quickstart's model and data. `make quickstart` runs zero3.yaml instead.
# A linear probe on a pretrained language model learns whether film critics liked a film.
#   python configs/quickstart/prepare.py && zoray train configs/quickstart.yaml
model: quickstart/model       # SmolLM2-135M-Instruct
task:
  kind: classification
  train: quickstart/data/reviews.jsonl    # rows: {"sentence": "a fine film", "label": 1}
  eval: quickstart/data/reviews-eval.jsonl
  prompt: "{sentence} It was"
  examples: 4                 # training rows before each prompt. Exports quote them
  label_words: {0: terrible, 1: great}
trainable: head               # the recipe: a linear probe, by the method bold_driver
layers: 20                    # of 30: faster, and as good on film reviews
per_direction_batch_size: 128  # 1,024 examples in all. The default of 256 takes a minute longer
replicas: 2
