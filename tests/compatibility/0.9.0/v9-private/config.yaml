model: "@MODEL@"
revision: null
model_rules: 7
dtype: float32
layers: null
quantization: null
trust_remote_code: false
trainable:
  lora:
    r: 2
    lora_alpha: 16
    target_modules:
    - c_attn
task:
  kind: classification
  train: ../data/labels.jsonl
  eval: null
  other_forms: []
  max_length: 128
  functions_dir: null
  text_column: sentence
  text_pair_column: null
  label_column: label
  labels:
  - '0'
  - '1'
  multi_label: null
  label_separator: null
data_rules: 7
privacy:
  epsilon: 8.0
  delta: 1.0e-05
  clip: 1.0
  key: ../v9-key
  public_eval: false
objective: loss
estimator: backprop
optimizer: adamw
learning_rate: 0.0012
lr_scheduler_type: constant
adam_beta1: 0.9
adam_beta2: 0.999
adam_epsilon: 1.0e-08
max_grad_norm: 1.0
slope_bits: 8
weight_decay: 0.0
seed: 0
max_steps: 3
expected_examples: null
batch_size: 4
per_pass_batch_size: 8
aggregation: mean
backprop_blocks: null
gradient_checkpointing: auto
replicas: 1
threads_per_replica: 1
gpus_per_replica: 0.0
memory:
  kind: resident
  shards: 1
  offload: none
  nvme_path: null
  max_tokens: null
coordinator_node: head
check_share: 0.0
eval_steps: null
max_eval_samples: 200
load_best_model_at_end: false
save_steps: null
snapshot_dir: null
output_dir: ..
run_name: v9-private
metrics_port: 0
report_to: none
