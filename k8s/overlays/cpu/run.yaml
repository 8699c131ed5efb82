# configs/quickstart.yaml with the paths of the image.
run_name: first-run
metrics_port: 9464
model: /opt/zoray/configs/quickstart/model
task:
  kind: classification
  train: /opt/zoray/configs/quickstart/data/reviews.jsonl
  eval: /opt/zoray/configs/quickstart/data/reviews-eval.jsonl
  prompt: "{sentence} It was"
  label_words: {0: terrible, 1: great}
trainable: head
layers: 20
per_direction_batch_size: 128
replicas: 2
grow: replicas
