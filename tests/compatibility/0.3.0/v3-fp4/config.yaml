model: "@MODEL@"
revision: null
model_rules: 3
dtype: float32
layers: null
quantization:
  bits: 4
trust_remote_code: false
trainable:
  lora:
    r: 2
    lora_alpha: 16
    target_modules:
    - c_attn
task:
  kind: causal_lm
  train: ../data/text.jsonl
  eval: ../data/text-eval.jsonl
  other_forms: []
  max_length: 32
  functions_dir: null
  text_column: text
  prompt: null
  chat: false
  chat_template: null
  chat_template_kwargs: null
data_rules: 3
objective: loss
estimator: backprop
optimizer: adamw
learning_rate: 0.004
lr_scheduler_type: constant
adam_beta1: 0.9
adam_beta2: 0.999
adam_epsilon: 1.0e-08
max_grad_norm: 1.0
slope_bits: 2
weight_decay: 0.0
seed: 0
max_steps: 3
expected_examples: null
batch_size: 4
per_pass_batch_size: 4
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
check_share: null
eval_steps: null
max_eval_samples: 200
load_best_model_at_end: false
save_steps: null
snapshot_dir: null
output_dir: ..
run_name: v3-fp4
metrics_port: 0
report_to: none
