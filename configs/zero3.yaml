# All of Zoray in one run: SPSA on ZeRO-3 shards, submitted as a Ray job, scaled while it runs, and watched.
# A language model learns whether critics liked a film. The replicas exchange one byte for each direction.
# `make quickstart` runs it on an embedded Ray. On a cluster:
#   make install && . .venv/bin/activate    # has DeepSpeed, which is the extra `zero3`
#   python configs/quickstart/prepare.py
#   ray get-auth-token --generate
#   ray start --head --num-cpus 4        # or a cluster that has these paths
#   zoray submit configs/zero3.yaml run_name=films --address 127.0.0.1:8265
#   zoray scale films 2 --address 127.0.0.1:8265
#   zoray watch films --address 127.0.0.1:8265       # or `zoray monitor`, for Grafana
model: quickstart/model             # SmolLM2-135M-Instruct
task:
  kind: classification
  train: quickstart/data/reviews.jsonl    # rows: {"sentence": "a fine film", "label": 1}
  eval: quickstart/data/reviews-eval.jsonl
  prompt: "{sentence} It was"
  label_words: {0: terrible, 1: great}
estimator: spsa                     # no backward pass
trainable: calibrated               # the recipe: LoRA whose A comes from the first examples, by the method grouped
memory: {kind: zero3, shards: 2}    # a replica is two processes, each with half of every weight
replicas: 1
max_steps: 20
max_eval_samples: 128
