model: "@MODEL@"
revision: null
model_rules: 2
dtype: float32
layers: null
quantization:
  bits: 8
trust_remote_code: false
trainable:
  lora:
    r: 2
    lora_alpha: 8
    target_modules:
    - c_attn
task:
  kind: classification
  train: ../data/labels.jsonl
  eval: ../data/labels-eval.jsonl
  max_length: 128
  functions_dir: null
  text_column: sentence
  text_pair_column: null
  label_column: label
data_rules: 2
objective: loss
method: curvature
learning_rate: null
lr_scheduler_type: constant
weight_decay: 0.0
epsilon: 0.001
seed: 0
max_steps: 3
directions: 4
per_direction_batch_size: 4
directions_per_pass: 2
replicas: 1
threads_per_replica: 1
gpus_per_replica: 0.0
memory:
  kind: resident
  shards: 1
  offload: none
  nvme_path: null
coordinator_node: head
check_share: null
eval_steps: null
max_eval_samples: 200
save_steps: null
snapshot_dir: null
output_dir: ..
run_name: v2-quantized-classifier
metrics_port: 0
report_to: none
