"""All keys and verbs. Each is a promise to every later release, so adding one is a decision, which is made here.

For a new key, also decide what it does not combine with (`zoray.schema.conflicts`), and whether random runs
should draw it (`tests.support.random_runs`).
"""

import typer

from launch.cli import app
from tests.support.schema_keys import declared_keys

KEYS = {
    "": """
        accelerator_type adam_beta1 adam_beta2 adam_epsilon aggregation backprop_blocks batch_size beta bytes_per_step
        check_share compact coordinator_node delay directions directions_per_group directions_per_pass dtype epsilon
        estimator eval_steps expected_examples find_rate format from_adapter from_adapter_revision from_run
        from_run_step gpus_per_replica gradient_checkpointing
        grow inherited layers learning_rate load_best_model_at_end loss lower_blocks lr_scheduler_type
        mask_truncated_completions max_batch_size max_eval_samples max_grad_norm max_steps memory method metrics_port
        model num_train_epochs objective optimizer output_dir per_direction_batch_size per_pass_batch_size privacy
        quantization replicas report_to revision run_name save_steps save_total_limit scale_rewards seed site
        site_timeout sites slope_bits snapshot_dir stall_timeout task teacher teacher_revision threads_per_replica
        trainable trainable_tokens trust_remote_code warmup_ratio warmup_steps weight_decay
    """,
    "memory": "kind max_tokens nvme_path offload shards",
    "quantization": "bits type",
    "privacy": "clip delta epsilon key parts pass_seconds public_eval unit",
    "sites.NAME": "eval train weight",
    "task": """
        accept
        answer chat chat_template chat_template_kwargs choice_text choices class_weight engine engine_args environment
        eval eval_share examples functions_dir judge kind label_column label_separator label_words labels max_length
        max_new_tokens max_reply_tokens max_turns metrics multi_label other_forms predict_whole_rows prompt
        response_template
        reward reward_timeout reward_weights samples score_trained_rows skip_long_chats split_by stop temperature
        template text_column text_pair_column tool_timeout tools train unsandboxed_code
    """,
    "trainable.lora": "freeze_a lora_alpha r target_modules",
    "trainable.calibrated": "examples r",
    "trainable.subspace": "bases file numbers",
}

VERBS = """
    answers compact copy delete doctor eval export init job join keygen ledger list logs migrate monitor plan plot pod
    predict preview render resume scale serve status stop submit train tune upload verify watch
"""


def test_the_keys_are_those_listed():
    assert declared_keys() == {(name, key) for name, keys in KEYS.items() for key in keys.split()}


def test_the_verbs_are_those_listed():
    assert set(typer.main.get_command(app).commands) == set(VERBS.split())
