"""What each key of transformers, TRL, peft, Axolotl and LLaMA-Factory becomes. docs/trl.md has the main ones."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from zoray.run_file.other_trainers import data_sets, rules, sharding, zeroth_order
from zoray.run_file.other_trainers.rules import always, lost, needless, renamed, switch, unsupported
from zoray.run_file.other_trainers.source import THEIR_SECTIONS, Advice, GivenKeys, Rule, is_on
from zoray.run_file.yaml12 import Keys, in_yaml

_Table = dict[str, Rule]
"""Rules by the names of their keys, separated by spaces. `*` in a name stands for any text."""


def _earlier_adapter(value: Any, source: GivenKeys) -> Advice:
    if source.continued_adapter:
        return Advice({"from_adapter": source.continued_adapter}, "The run continues it, with its own rank and layers.")
    what = (
        "The run would start from the base model. For a new adapter on top, merge the old first "
        "(peft's merge_and_unload, or `zoray export` for a run of Zoray), and name the result as model."
    )
    return Advice({}, what, "to do") if is_on(value) else Advice()


_MODEL: _Table = {
    "model_name_or_path base_model": rules.with_optimizer("model"),
    "model_revision revision_of_model revision": renamed("revision"),
    "trust_remote_code": renamed("trust_remote_code"),
    "torch_dtype dtype": rules.dtype,
    "bf16 bfloat16 pure_bf16": switch("dtype", "bfloat16"),
    "fp16 float16": switch("dtype", "float16"),
    "load_in_4bit": partial(rules.quantization, bits=4),
    "load_in_8bit": partial(rules.quantization, bits=8),
    "quantization_bit": rules.quantization,
    "bnb_4bit_quant_type quantization_type": rules.four_bit_type,
    "bnb_config_kwargs": rules.bnb_settings,
    "bnb_4bit_* use_bnb_nested_quant double_quantization quantization_method": lost(
        rules.OTHER_BNB_SETTINGS, "bnb", "bitsandbytes"
    ),
    "gptq* model_quantization_config*": needless("A model that comes quantized is loaded as it is stored."),
    "qat fp8 fp8_* quantize_moe_experts": lost("The model computes in dtype, without simulated quantization."),
    "lora_model_dir adapter_name_or_path": _earlier_adapter,
    "create_new_adapter": needless("A run without from_adapter makes a new one."),
    "ref_model ref_model_* rl_adapter_ref_model sync_ref_model": lost(
        "The reference is always the model as the run begins, with the adapter that it continues."
    ),
    "rope_scaling model_config overrides_of_model_config overrides_of_model_kwargs shift_attn s2_attention": lost(
        "The model is loaded as its config.json describes it: change that in a copy."
    ),
    "tokenizer_name* tokenizer_config tokenizer_use_mistral_common": lost(
        "The tokenizer in the model's folder is used."
    ),
    "special_tokens eos_token eot_tokens tokens add_tokens add_special_tokens new_special_tokens* resize_vocab "
    "resize_token_embeddings* "
    "added_tokens_overrides": lost(
        "The tokenizer is used as it is. Chats end with the token of their template, and padding needs none. To add "
        "tokens, save a copy of the model that has them."
    ),
    "processor_type image_* video_* audio_* freeze_vision_* freeze_multi_modal_* freeze_language_model": lost(
        "Only text is read, and only the language model is trained."
    ),
}

_DATA: _Table = {
    **data_sets.RULES,
    "train_dataset train_file": renamed("task.train"),
    "validation_file": renamed("task.eval"),
    "dataset_config dataset_config_name dataset_configs dataset_train_split dataset_test_split dataset_splits "
    "dataset_dir": rules.part_of_data_set,
    "dataset_text_field": rules.text_field,
    "text_column": renamed("task.text_column"),
    "dataset_prompt_column": rules.prompt_column,
    "max_length max_seq_length max_seq_len cutoff_len sequence_len block_size": rules.max_length,
    "max_prompt_length max_prompt_len": rules.prompt_length,
    "chat_template chat_template_path chat_template_jinja": rules.chat_template,
    "chat_template_kwargs": renamed("task.chat_template_kwargs"),
    "enable_thinking": lambda value, source: Advice({"task.chat_template_kwargs": {"enable_thinking": is_on(value)}}),
    "system_prompt default_system default_system_message": lost(
        "No system message is added. Give the data a column `system`, or put it into task.chat_template."
    ),
    "val_size val_set_size test_split_size": rules.held_out_share,
    "max_samples max_train_samples": lost("All rows are read. Choose some in the data file, or lower max_steps."),
    "packing sample_packing neat_packing": rules.by_form(
        on_for_documents=True, also="batch_size counts single ones, so a step has fewer tokens and an epoch more steps."
    ),
    "train_on_inputs train_on_prompt": rules.by_form(on_for_documents=True),
    "completion_only_loss assistant_only_loss train_on_responses_only response_template instruction_template "
    "response_part instruction_part": rules.by_form(on_for_documents=False),
    "shuffle_dataset shuffle_merged_datasets": always("Examples are always shuffled."),
    "mask_history": lost("All turns of the assistant are trained on, unless the data mark them (docs/data.md)."),
    "group_by_length train_sampling_strategy curriculum_sampling disable_shuffling": lost(
        "Examples are shuffled, whatever their length.", "random"
    ),
    "mix_strategy interleave_probs": lost("All rows of all data sets are shuffled together.", "concat"),
    "dataset_exact_deduplication": lost("Rows that occur twice are trained on twice."),
    "truncation_mode excess_length_strategy truncation_side": lost(
        "Long rows are cut by fixed rules (docs/data.md). `zoray preview` counts them."
    ),
    "streaming dataset_streaming": lost("The data are downloaded whole before the first step."),
}

_ADAPTERS: _Table = {
    "use_peft peft_config adapter finetuning_type": rules.adapter,
    "model_type task_type lora_task_type": rules.kind_of_model,
    "peft_type": lost("Of peft's methods, Zoray has LoRA alone.", "LORA"),
    "r lora_r lora_rank rank": renamed("trainable.lora.r"),
    "lora_alpha alpha": rules.lora_alpha,
    "target_modules lora_target_modules lora_target": rules.target_modules,
    "lora_target_linear": switch("trainable.lora.target_modules", "all-linear"),
    "use_rslora peft_use_rslora": rules.rank_stabilized,
    "modules_to_save lora_modules_to_save additional_target trainable_token_indices peft_trainable_token_indices": lost(
        "These modules stay frozen. The rows of new tokens in the embeddings and the head are trained by default, and "
        "trainable_tokens names others."
    ),
    "lora_dropout dropout neftune_noise_alpha": lost("A pass has no dropout or noise, so that it can be repeated."),
    "use_dora peft_use_dora pissa_* loftq_config peft loraplus_* relora* jagged_restart_* oft_*": lost(
        "The adapters are plain LoRA, with one learning rate."
    ),
    "init_lora_weights peft_init_lora_weights": lost("Adapters begin at zero.", True),
    "bias lora_bias": lost("Only the adapters are trained."),
    "lora_target_parameters target_parameters": lost("Only modules get adapters, and not the parameters of experts."),
    "layers_to_transform peft_layers_to_transform unfrozen_parameters freeze_trainable_* freeze_extra_modules "
    "use_llama_pro lisa_* spectrum_*": lost(
        "All blocks are trained. backprop_blocks, or a pattern in trainable.lora.target_modules, chooses some."
    ),
}

_TRAINING: _Table = {
    **zeroth_order.RULES,
    "rl stage": rules.method,
    "optim": rules.optimizer,
    "lr": renamed("learning_rate"),
    "lr_scheduler": rules.schedule,
    "lr_scheduler_kwargs cosine_min_lr_ratio cosine_constant_lr_ratio lr_quadratic_* lr_div_factor eta_min": lost(
        "Schedules have no settings: linear and cosine fall to 0."
    ),
    "steps": renamed("max_steps"),
    "num_epochs epochs": renamed("num_train_epochs"),
    "per_device_train_batch_size micro_batch_size gradient_accumulation_steps": rules.batch,
    "num_processes num_workers ray_num_workers": renamed("replicas"),
    "device device_map": rules.device,
    "use_cpu no_cuda": partial(rules.device, on_for_gpus=False),
    "do_train": always("A run always trains. It evaluates the untrained model first."),
    "adam_eps": renamed("adam_epsilon"),
    "eps": rules.eps,
    "epsilon": rules.epsilon,
    "data_seed": renamed("seed"),
    "optim_args optim_target_modules adam_beta3 adam_epsilon2 embedding_lr* lr_groups use_galore galore_* use_apollo "
    "apollo_* use_badam badam_* use_adam_mini use_muon": lost("The optimizer is plain AdamW, with one learning rate."),
    "label_smoothing label_smoothing_factor dpo_label_smoothing": lost("Labels are not smoothed."),
    "router_aux_loss_coef moe_aux_loss_coef": lost("Routers are not trained, and have no loss of their own."),
    "use_dft_loss use_eaft* eaft_* use_asft_loss asft_*": lost("Texts are trained with the negative log-likelihood."),
    "deepspeed": sharding.deepspeed,
    "fsdp fsdp_config": sharding.fsdp,
    "tensor_parallel_size context_parallel_size sequence_parallel_degree dp_shard_size dp_replicate_size "
    "expert_parallel_* *_model_parallel_size parallelism_config": lost(
        "Replicas share out the examples, and the key memory shards the weights. `zoray plan` says what fits.", 1
    ),
    "resume_from_checkpoint auto_resume_from_checkpoints": lost(
        "The run starts anew. `zoray resume RUN` continues a run of Zoray."
    ),
    "plugins": lost("Plugins are not loaded. Without those that only speed up kernels, the same is learned."),
    "desirable_weight undesirable_weight kto_*": unsupported("KTO"),
    "num_ppo_epochs ppo_* kl_coef": unsupported("PPO"),
    "teacher_model_name_or_path kd_trainer": unsupported(
        "distillation over the whole vocabulary; its key `teacher` distills on sampled tokens (docs/reward.md)"
    ),
    "center_rewards_coefficient reward_model process_reward_model": unsupported("loss for reward models"),
    "diffusion": unsupported("diffusion"),
    "sample_backend model_class dist_config kernel_config": lambda value, source: Advice(
        {}, "It is for the experimental v1 trainer of LLaMA-Factory. Use a file with `stage`.", "refused"
    ),
}

_PREFERENCES_AND_REWARDS: _Table = {
    "beta rl_beta dpo_beta pref_beta": rules.with_optimizer("beta"),
    "loss_type pref_loss dpo_loss_type": rules.loss_type,
    "rpo_alpha pref_ftx pref_bco_weight ld_alpha loss_weights use_weighting dpo_use_weighting f_divergence_type "
    "orpo_alpha simpo_gamma cpo_alpha reference_free dpo_norm_loss": lost(
        "Pairs are trained with DPO's sigmoid loss alone.", "reverse_kl"
    ),
    "reward_funcs": rules.reward_functions,
    "reward_weights": renamed("task.reward_weights"),
    "reward_model_name_or_path": rules.reward_model,
    "num_generations": renamed("task.samples"),
    "temperature": renamed("task.temperature"),
    "max_completion_length": rules.completion_length,
    "max_new_tokens max_tokens": renamed("task.max_new_tokens"),
    "scale_rewards": renamed("scale_rewards"),
    "mask_truncated_completions": renamed("mask_truncated_completions"),
    "use_vllm": rules.vllm,
    "num_iterations": lost("Each sample is used once.", 1),
    "steps_per_generation generation_batch_size": lost("Each step samples its own completions."),
    "epsilon_low epsilon_high importance_sampling_level": needless(rules.NO_CLIPPING),
    "top_p top_k min_p repetition_penalty generation_kwargs": lost(
        "Completions are sampled from all tokens, since anything else biases a policy gradient. Lower temperature.",
        1,
        -1,
    ),
    "multi_objective_aggregation": lost("Rewards are added up, and then compared.", "sum_then_normalize"),
    "top_entropy_quantile": lost("All tokens of a completion are trained on.", 1),
    "entropy_coef* use_adaptive_entropy": lost("The loss has no term for entropy."),
}

_RESULTS: _Table = {
    "eval_strategy evaluation_strategy do_eval": rules.evaluation_strategy,
    "evals_per_epoch": rules.evaluations_per_epoch,
    "metric_for_best_model greater_is_better": lost(
        "load_best_model_at_end goes by the held-out loss or reward. `zoray export --step` takes any step."
    ),
    "early_stopping_patience early_stopping_steps loss_watchdog_*": lost(
        "The run goes on to its last step. `zoray stop` ends it, and `zoray export --step` takes an earlier one."
    ),
    "push_to_hub hub_model_id": lost("Nothing is uploaded. Upload what `zoray export` writes."),
    "saves_per_epoch save_strategy save_only_model save_first_step save_safetensors save_on_each_node": needless(
        "`zoray export --step` gives the weights of any step, and save_steps snapshots."
    ),
    "wandb_project use_wandb": switch("report_to", "wandb"),
    "use_tensorboard": switch("report_to", "tensorboard"),
    "use_mlflow": switch("report_to", "mlflow"),
    "use_swanlab": switch("report_to", "swanlab"),
    "predict_with_generate do_predict do_bench_eval do_causal_lm_eval compute_accuracy benchmarks callbacks": (
        rules.further_evaluation
    ),
}

_WITHOUT_EFFECT: _Table = {
    # kernels and memory
    "attn_implementation *_attention flash_attn* use_flash_attention_2 liger_* use_liger* enable_liger_kernel "
    "cut_cross_entropy chunked_cross_entropy* lora_*_kernel use_unsloth* unsloth_* torch_compile* tf32 use_cache "
    "torch_empty_cache_steps gc_steps low_cpu_mem_usage auto_find_batch_size gradient_checkpointing_kwargs "
    "disable_gradient_checkpointing activation_* use_reentrant_gc tiled_mlp* use_kernels experts_implementation "
    "use_*moe use_*_kernels fused_attn_kernel flex_attn_* experimental_skip_move_to_device "
    "precompute_ref_* ds3_gather_for_generation full_determinism": needless(
        "Zoray chooses kernels and saves memory by itself."
    ),
    # processes
    "ddp_* fsdp_* local_rank accelerator_config use_ray ray_* resources_per_worker placement_strategy "
    "average_tokens_across_devices vllm vllm_*": needless("replicas and gpus_per_replica say where a run computes."),
    # reading data
    "dataloader_* dataset_num_proc dataset_processes preprocessing_* dataset_prepared_path tokenized_path cache_dir "
    "overwrite_cache remove_unused_columns skip_prepare_dataset dataset_kwargs "
    "pad_to_* pad_token padding_free packing_strategy eval_packing eval_sample_packing sample_packing_* "
    "pretrain_multipack_* streaming_multipack_* buffer_size label_names": needless(
        "Zoray tokenizes, caches and batches the data by itself."
    ),
    # what the model's own files say
    "tokenizer_type base_model_config is_*_derived_model tokenizer_use_fast use_fast_tokenizer "
    "tokenizer_legacy lora_fan_in_fan_out disable_dropout": needless(),
    # logs and evaluations
    "logging_* log_* wandb_* mlflow_* swanlab_* comet_* trackio_* hub_* hf_use_auth_token hf_hub_token "
    "push_to_hub_revision overwrite_hub_revision project plot_loss disable_tqdm debug strict "
    "overwrite_output_dir include_* skip_memory_metrics num_completions_to_print per_device_eval_batch_size "
    "eval_batch_size eval_accumulation_steps eval_on_start eval_delay eval_table_* eval_max_new_tokens "
    "prediction_loss_only bf16_full_eval fp16_full_eval": needless("It does not decide what is learned."),
    " ".join(name for name in THEIR_SECTIONS if name != "peft_config"): needless(),
}

RULES: dict[str, Rule] = {
    name: rule
    for table in (_MODEL, _DATA, _ADAPTERS, _TRAINING, _PREFERENCES_AND_REWARDS, _RESULTS, _WITHOUT_EFFECT)
    for names, rule in table.items()
    for name in names.split()
}
"""The rule for each name of a key that is not ours, or not ours in that place."""

VALUE_RULES: dict[str, Rule] = {
    "optimizer": rules.optimizer,
    "lr_scheduler_type": rules.schedule,
    "dtype": rules.dtype,
    "report_to": rules.trackers,
}
"""The rules for keys that are ours too, but have more values in other trainers."""


def rule_for(name: str) -> Rule | None:
    """Return the rule for a key, or None if no other trainer is known to have it."""
    return RULES.get(name) or next((rule for pattern, rule in RULES.items() if fnmatchcase(name, pattern)), None)


def advise(source: GivenKeys, asked: Mapping[Keys, Rule], overridden: Collection[Keys] = ()) -> dict[Keys, Advice]:
    """Return the advice for some keys of a file. All of it can be followed together.

    Args:
        asked: The keys to replace, with their rules. The file's other keys stay, and so do their values.
        overridden: Those of them that come from the command line, and so win over the file.
    """
    settled = {".".join(keys): value for keys, value in source.values.items() if keys not in asked}
    advised = {}
    for keys, rule in asked.items():
        value = source.values[keys]
        advice = Advice() if value is None else rule(value, source)
        if not all(map(source.accepts, advice.write)):
            advice = Advice({}, "It does not apply to this run's task and optimizer.", "differs")
        if not advice.replaces and keys not in overridden:
            advice = _without_conflicts(advice, settled)
        settled |= advice.write
        advised[keys] = advice
    return advised


def _without_conflicts(advice: Advice, settled: Mapping[str, Any]) -> Advice:
    taken = {name: other for name, value in advice.write.items() if (other := _conflict(name, value, settled))}
    if not taken:
        return advice
    write = {name: value for name, value in advice.write.items() if name not in taken}
    said = " and ".join(f"{name} is {in_yaml(settled[name])[:60]}" for name in dict.fromkeys(taken.values()))
    return replace(advice, write=write, note=f"By another key, {said}.", effect="differs")


def _conflict(name: str, value: object, settled: Mapping[str, Any]) -> str | None:
    """Return the settled key that contradicts this one."""
    if settled.get(name) not in (None, value):
        return name
    section = name.partition(".")[0]
    given = settled.get(section)
    if section == "trainable" and given not in (None, "lora", {}, {"lora": {}}):
        return section
    inner = given.get(name.partition(".")[2]) if isinstance(given, dict) else None
    return section if inner not in (None, value) else None


def follow(data: dict[str, Any], advised: Mapping[Keys, Advice]) -> None:
    """Replace keys as the advice says."""
    for *sections, name in advised:
        del _section(data, sections)[name]
    for name in THEIR_SECTIONS:
        if data.get(name) == {}:
            del data[name]
    for advice in advised.values():
        write(data, advice.write)


def write(data: dict[str, Any], keys: Mapping[str, Any]) -> None:
    """Set keys such as `task.max_length`."""
    for dotted, value in keys.items():
        *sections, name = dotted.split(".")
        _section(data, sections)[name] = value


def _section(data: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    for name in names:
        if not isinstance(data.get(name), dict):
            data[name] = {}
        data = data[name]
    return data
