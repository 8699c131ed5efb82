"""The keys of `zoray.train`, for editors and type checkers. `make docs` generates this file."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, TypedDict

Path = str | PathLike[str]
Code = str | Callable[..., Any]


class TaskKeys(TypedDict, total=False):
    """The keys of all kinds of task."""

    kind: Code
    """What kind of task."""
    train: Any
    """Training data: a file (JSONL, JSON, CSV, TSV, Parquet, Arrow, XLSX, TXT), a folder, a data set of the hub, or
    a list of these (docs/data.md).
    """
    eval: Any
    """Held-out data, named as `train` is."""
    eval_share: float | None
    """Share of the rows of `train` that are held out, and not trained on. Rows with one prompt land on one side."""
    split_by: Literal["prompt", "row"]
    """What `eval_share` keeps on one side: all rows with one `prompt`, or only equal rows. With `row`, a held-out
    prompt may be trained on.
    """
    score_trained_rows: bool
    """Score the held-out rows that are also training rows, or have their prompt. Otherwise they are left out."""
    accept: Sequence[Literal["empty_completions", "quoted_rows", "part_of_folder", "model_classes", "packed_chats"]]
    """What is meant as it is in your data, where a run would otherwise refuse them or read them otherwise:
    `empty_completions`, `quoted_rows`, `part_of_folder`, `model_classes`, `packed_chats` (docs/data.md).
    """
    metrics: Code | Sequence[Code]
    """Functions that score the model's greedy answers to the held-out rows, each `package.module:function`. They
    take the arguments of a reward function, and the reference answer as `answer`. Higher is better, and the first
    one chooses the best step.
    """
    other_forms: Sequence[Mapping[Any, Any]]
    """For files with other columns, the keys that differ: `[{prompt: '{question}', text_column: reply}]`. Default:
    what their columns say (docs/data.md).
    """
    max_length: int
    """Longest sequence, in tokens. The default rises to cover the longest row, up to the model's context
    (docs/data.md). Documents are packed to this length.
    """
    predict_whole_rows: bool
    """Predictions read a row up to the model's context, and not only `max_length` tokens. It is filled in with a
    default `max_length`.
    """
    functions_dir: Path | None
    """Folder with the modules of your own functions and classes. Default: the run file's folder."""
    text_column: str
    """Column with the text, the completion or the chat."""
    prompt: str | None
    """What comes before the completion, with columns in braces: `{question}`. Each row is then one example, and the
    loss is on the completion alone.
    """
    chat: bool
    """Put prompts that are texts into the model's chat template, if it has one. Messages always are."""
    chat_template: str | None
    """A chat template in place of the model's: a Jinja file, a model that has one, or the text itself. The run's
    config.yaml and its exports keep the text.
    """
    chat_template_kwargs: Mapping[Any, Any] | None
    """Variables of the chat template, as `{enable_thinking: true}`. A column of this name wins."""
    skip_long_chats: bool
    """Leave out and name the chats that exceed `max_length`, instead of cutting them. It is filled in with a default
    `max_length` that the model's context limits.
    """
    text_pair_column: str | None
    """Column with the second text, for pairs."""
    label_column: str
    """Column with the label: whole numbers or names."""
    labels: Sequence[str] | None
    """The classes, in the order of the outputs. Cells have these names, or their numbers from 0. Default: the labels
    of the training data.
    """
    multi_label: bool | None
    """A row has any number of labels, and each class a probability of its own. Default: what the cells say
    (docs/data.md).
    """
    label_separator: str | None
    """What stands between the labels of a cell, such as `'#'`. It implies `multi_label`."""
    class_weight: Literal["balanced"] | Mapping[Any, Any] | None
    """Weight of each class in the training loss, as in scikit-learn: `balanced`, or labels with weights, as `{fault:
    10}`, where other classes have 1 (docs/tasks.md).
    """
    template: str | None
    """Fills in the other keys for a known data set: sst2, trec, rte, cb, boolq, wsc, wic, multirc, copa, record,
    squad, drop. Keys that are given win.
    """
    label_words: Mapping[Any, Any]
    """The word for each label: `{0: terrible, 1: great}`."""
    examples: int | None
    """Few-shot examples: training rows with their answers, put before every prompt. They take at most half of
    `max_length`, and exports quote them. Default: none.
    """
    choices: str | Sequence[str]
    """A list of columns (`[choice1, choice2]`), or an expression for a list."""
    choice_text: str
    """What continues the prompt for one `{choice}`."""
    answer: str
    """Expression for the right choice: its number from 0, or its text."""
    stop: str | Sequence[str]
    """Text that ends an answer."""
    max_new_tokens: int
    """Most tokens that are generated. With longer answers, the default is twice the longest."""
    reward: Code | Sequence[Code]
    """The function that scores completions, `package.module:function`, or a reward model, or a list; `zoray.rewards`
    has some. Needed unless a judge, an environment or a teacher scores them.
    """
    reward_weights: Sequence[float] | None
    """The weight of each function in their sum. Default: 1."""
    judge: Code | None
    """A function that compares two completions of a prompt, or ranks all of them (docs/reward.md)."""
    tools: Sequence[Code]
    """Functions that the model may call, each `package.module:function`."""
    environment: Code | None
    """A class, `package.module:Class`, or another callable that makes an episode's environment."""
    max_turns: int
    """With tools or an environment: most turns of the model in an episode."""
    max_reply_tokens: int
    """Most tokens of a tool's or an environment's reply; a longer one is cut."""
    response_template: Mapping[Any, Any] | None
    """How transformers parses the model's tool calls. Default: the tokenizer's, or a known format that fits the chat
    template.
    """
    tool_timeout: float
    """Seconds after which an episode whose tool or environment has not returned is given up."""
    temperature: float
    """0 is greedy decoding; above it, completions are sampled. Default with a policy gradient: 1."""
    samples: int
    """Completions for each prompt; TRL's `num_generations`. Several need a temperature. Default with a policy
    gradient: 8.
    """
    engine: Literal["transformers", "vllm"]
    """What generates completions. `vllm` needs `lora`, `calibrated` or `subspace`, and a vLLM (docs/reward.md)."""
    engine_args: Sequence[str]
    """Further arguments of `vllm serve`, as `--quantization=awq`."""
    reward_timeout: float
    """Seconds after which a call of a reward function or judge is given up."""
    unsandboxed_code: bool
    """Whether `zoray.rewards:tests` runs the model's code without a sandbox, so that it can read and delete your
    files, and use the network. Needed where bubblewrap does not work (docs/reward.md).
    """
    prompts: Any
    """With a reward, another name of `train`."""


class RunKeys(TypedDict, total=False):
    """The keys."""

    model: Path
    """The base model: a folder, a name on the Hugging Face hub, or a folder of an object store (`s3://...`,
    `gs://...`). Or a LoRA adapter, which then becomes `from_adapter`. With `from_run`, it may be left out.
    """
    revision: str | None
    """For a model on the hub: a branch, a tag or a commit. Default: `main`. The run's config.yaml records the
    commit, so that later replicas, `resume` and `export` load the same files.
    """
    from_adapter: str | None
    """A LoRA adapter in `peft`'s format, named as `model` is, which the run trains further. With `trainable:
    calibrated` it stays frozen, under the new adapters (docs/methods.md).
    """
    from_adapter_revision: str | None
    """As `revision`, for that adapter."""
    from_run: str | None
    """Another run, from whose model this one begins: a name under `output_dir`, a path or an address; with `zoray
    submit` and `zoray render`, on the cluster. It sets `model` and `from_adapter`, and the default of
    `quantization`. The new run keeps a copy of what it needs.
    """
    from_run_step: int | None
    """The step of that run. Default: the one that `zoray export` takes, usually the best. The run's config.yaml
    records it.
    """
    teacher: Path | None
    """A model with the same vocabulary, named as `model` is, to distill on the run's own samples (docs/reward.md).
    The key implies `task.kind: reward`.
    """
    teacher_revision: str | None
    """As `revision`, for the teacher."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"]
    """Data type of the weights. `auto`: float32 on CPUs; on GPUs bfloat16, if the first replica's GPU has it
    (docs/gpus.md). The run's config.yaml records the choice.
    """
    layers: int | None
    """Use only the first layers of the model. With `head` this is faster, and may score better or worse."""
    quantization: Mapping[Any, Any] | None
    """Quantize the frozen weights: `{bits: 4}`. For `head`, adapters and `scales`."""
    trust_remote_code: bool
    """Run Python code that comes with the model."""
    trainable: str | Mapping[str, Any]
    """What is trained. Two values are recipes, which train by SPSA: `calibrated` adapters, and `head`, a linear
    probe for a classification. The recipe `optimizer: adamw` trains `lora`, by default `{lora: {r: 2, lora_alpha:
    16, target_modules: all-linear}}`, key by key; with `privacy`, it trains `head` in a classification without a
    prompt (docs/privacy.md). The other values are `full`, `bias_and_norm`, a regular expression for names of
    parameters, `subspace` adapters, and the `scales` of a 4-bit model. `core` means `head` in a classification,
    and `subspace` otherwise. With `muon`, `full` leaves embeddings, norms and biases as they are, and `'.*'`
    trains them too.
    """
    trainable_tokens: Sequence[str] | None
    """Tokens whose rows in frozen embeddings and a frozen head are trained too; `[]` means none. Default: the added
    tokens of the training data that the model has not learned (docs/methods.md).
    """
    task: TaskKeys | Mapping[str, Any]
    """The task and its data."""
    sites: Mapping[Any, Any] | None
    """Data that stay where they are, in place of `task.train`: `{north: {train: /data/a.csv}, ...}`. Batch sizes and
    `replicas` then count for each site (docs/privacy.md).
    """
    site_timeout: float | None
    """Seconds after which steps go on without a site that has no replica. Default: they wait."""
    site: str | None
    """For commands that read data, such as `preview` and `eval`: this machine's site."""
    privacy: Mapping[Any, Any] | None
    """Differential privacy: `{epsilon: 3, delta: 1.0e-5}`. It changes some defaults (docs/privacy.md)."""
    objective: Code
    """What is minimized: the `loss`, 1 - `accuracy`, 1 - `f1` (generated text), or the negative of a function
    `package.module:function` (docs/tasks.md).
    """
    estimator: Literal["spsa", "backprop"]
    """How the gradient is estimated; a recipe, `optimizer` or `method` sets it. `spsa`: zeroth-order, from
    differences of losses; works for any score. `backprop`: from a backward pass, which needs a differentiable
    loss.
    """
    optimizer: Literal["adamw", "muon"] | Code
    """`adamw` is the recipe for a model whose backward pass fits: AdamW on LoRA adapters, with the gradient sent in
    a few bits a weight (docs/recipes.md). The other values are `muon`, which sends orthogonalized sketches and
    can train all weights, and a class of yours, `package.module:Class`. It implies `estimator: backprop`.
    """
    loss: Code
    """What is backpropagated: the targets' `likelihood`; `policy_gradient`, the default with rewards
    (docs/reward.md); `dpo`, the default of `adamw` if columns of preference pairs are recognized or `beta` is
    given (docs/tasks.md); or a class of yours, `package.module:Class` (docs/python.md).
    """
    beta: float | None
    """Weight of the KL term against the reference, which is the model at step 0. Default: 0.1 with `dpo`, 0 with
    `policy_gradient`.
    """
    scale_rewards: Literal["none", "group", "batch"]
    """For `policy_gradient`: divide advantages by the standard deviation of their group's rewards, or the step's."""
    mask_truncated_completions: bool
    """For `policy_gradient`: ignore completions that `task.max_new_tokens` truncated."""
    method: str
    """For `spsa`: how losses become an update (docs/methods.md). A recipe sets it; the key implies `estimator:
    spsa`. `grouped`: steps of one length, from one loss for each direction. `bold_driver`: steps that grow while
    the loss falls. `evolution`: steps of one length, from two losses for each direction. `mezo`: plain SGD.
    `fzoo`: one-sided losses on one batch per step, divided by their deviation. `curvature`: SGD scaled by the
    measured curvature.
    """
    learning_rate: float | None
    """Its meaning depends on the method, and each recipe has a default. With `adamw` it is torch's, and the default
    follows from the model's hidden size (docs/recipes.md). `calibrated` and `find_rate` have 0.014, and less in a
    run with more steps than a step has directions (docs/methods.md). `mezo` and `fzoo` need one, which `zoray
    tune` finds. `curvature` has 0.1. `subspace` has 0.01 up to 20 steps and less in longer runs; with rewards,
    0.02. With `muon` it is the size of a step relative to the weights (docs/methods.md).
    """
    find_rate: bool
    """For `grouped`, which it implies: the first steps measure how steep the loss is, and scale `learning_rate` to
    the model.
    """
    lr_scheduler_type: Literal["linear", "cosine", "constant", "constant_with_warmup"]
    """`linear` and `cosine` fall to 0 at `max_steps`."""
    warmup_steps: float
    """For `backprop`: steps in which the learning rate rises from 0, counted as in `max_steps`; below 1, a share of
    `max_steps`.
    """
    warmup_ratio: float
    """For `backprop`: the same as a share of `max_steps`. `warmup_steps` wins over it."""
    adam_beta1: float
    """For `adamw`: decay of the first moment; with rewards, 0.5."""
    adam_beta2: float
    """For `adamw`: decay of the second moment."""
    adam_epsilon: float
    """For `adamw`: added to the root of the second moment."""
    max_grad_norm: float
    """For `adamw`: clip a step's gradient to this norm; 0: never."""
    slope_bits: Literal[1, 2, 4, 8]
    """For `adamw`: bits of the gradient sent per trained weight."""
    weight_decay: float
    """A step multiplies the weights by 1 - learning rate * this; with `adamw`, not biases and norms."""
    epsilon: float
    """SPSA measures the loss at weights ± epsilon × direction. Usually 0.001; 0.003 in 16 bits."""
    seed: int
    """Seed of the directions, the data order and new weights."""
    max_steps: int
    """Length of the run, in steps of the first batch. A larger batch counts as the steps whose work it does, so the
    run then has fewer (docs/scaling.md). -1 is the same as leaving it out. Default: one epoch, but up to 32 steps
    for a small table, and at least 100 for `calibrated` with label words; 100 with `head` and `subspace`.
    """
    num_train_epochs: float | None
    """Epochs of the run, whatever the batch becomes. `max_steps` is computed from them, unless it is given."""
    expected_examples: int | None
    """Filled in with a computed `max_steps`: the number of examples behind it. The run checks it against the
    tokenized data. It also marks a length in epochs, which a changed batch counts in examples.
    """
    directions: int | Mapping[int, int]
    """For `spsa`: directions per step, on all replicas together. Or a schedule of them, as in `batch_size`. Default
    with `method`: 16; 32 with `find_rate` or rewards.
    """
    per_direction_batch_size: int
    """For `spsa`: examples for each direction. Default with `method`: 4; 2 with `find_rate`."""
    directions_per_pass: int
    """For `spsa`: directions in one forward pass. Lower it if a pass does not fit into memory, or if a step has
    fewer passes than there are replicas. It does not change a step's examples, except with `head`, and with
    `grouped` if there is no `directions_per_group`. Default with `method`: 8 with GPUs and 2 on CPUs, or
    [fewer](gpus.md#the-size-of-a-pass); [with rewards](gpus.md#sampling), 8 or more.
    """
    directions_per_group: int | None
    """For `method: grouped`: directions that share their examples. A pass has whole groups or an equal part of one,
    so `directions_per_pass` is rounded down to such a size. Default: 8 with `calibrated` and `find_rate`;
    otherwise each pass is a group.
    """
    batch_size: int | Mapping[int, int]
    """For `backprop`: examples per step, on all replicas together. Or a schedule, with the size from each step of
    the ledger on: `{0: 16, 200: 64}`. The learning rate and the run's end follow it (docs/scaling.md). With
    rewards: prompts, by default 4. With `privacy`: 1,024. It is 8 on few texts or chats (docs/recipes.md).
    """
    per_pass_batch_size: int
    """For `backprop`: examples in one backward pass. Lower it if a pass does not fit into memory, or if a step has
    fewer passes than there are replicas. Default: [the fewest that keep the device busy](gpus.md#the-size-of-a-
    pass), at most 8 with GPUs and 4 on CPUs; with rewards 2, and [on GPUs](gpus.md#sampling) a replica's share of
    a step.
    """
    grow: Literal["replicas", "noise"] | None
    """Let `batch_size` or `directions` grow. `replicas` (or `true`): so that all replicas at work have equally many
    passes; the result then depends on the machines. `noise`: with the gradient's noise scale, whatever the
    machines. Default: the batch is what the run file says (docs/scaling.md).
    """
    max_batch_size: int | None
    """For `grow` and `zoray scale --grow`: the batch grows to at most this many examples, at each site. With `spsa`
    they are `directions` × `per_direction_batch_size`. It does not limit a schedule. Default: growth [stops by
    itself](scaling.md#where-growth-stops) before the run would end worse.
    """
    delay: Literal[0, 1, 2]
    """For adapters: a step's passes begin before this many earlier steps are committed, so replicas need not wait
    for stragglers and the network. The result still does not depend on the machines (docs/scaling.md). Default: 1
    for `adamw`, and for `calibrated` without a reward, with a fixed batch, at least 300 steps and the memory for
    it; 2 if `adamw` trains a classification head. Otherwise 0.
    """
    bytes_per_step: int
    """For `muon`: size limit of a commit, and of each pass's message."""
    aggregation: Literal["mean", "trimmed_mean", "median"]
    """For `backprop`: how the passes of a step are combined. With `trimmed_mean` and `median`, one bad pass cannot
    wreck a step; they need 3 passes or more.
    """
    backprop_blocks: int | None
    """For `backprop`: number of top blocks to backpropagate through. Default: all."""
    lower_blocks: Literal["frozen", "spsa"]
    """For `muon` with `backprop_blocks`: whether the blocks below are frozen, or learn by SPSA."""
    gradient_checkpointing: Literal["auto"] | bool
    """For `backprop`: recompute each block's activations in the backward pass. `false` is faster, needs more memory,
    and excludes `streamed`. With resident weights, `auto` decides for each pass by the free memory. All give the
    same ledger.
    """
    replicas: int
    """Copies of the model that work on the run, as far as machines have room. `zoray scale` changes it. Those beyond
    a step's passes make the run faster only with `grow`. A new run on this machine's GPUs takes as many as have
    work by default.
    """
    threads_per_replica: int
    """CPU threads of each process. A new run on this machine's CPUs shares its cores by default."""
    gpus_per_replica: float
    """GPUs of each process: a whole number, or a share of one; 0: compute on CPUs. By default, a new run takes 1 if
    [there are GPUs](gpus.md#which-gpus-a-run-takes), or with `accelerator_type`.
    """
    accelerator_type: str | None
    """Type of the replicas' GPUs, by Ray's name for it: `A100`, `L4`. `ray status -v` lists those of a cluster. It
    decides the default size of a pass. Default: any.
    """
    memory: Mapping[Any, Any]
    """Where a replica keeps its weights."""
    coordinator_node: Literal["head", "worker"]
    """Where the coordinator runs on a cluster. `worker`: on another machine that sees the run's folder, if there is
    one.
    """
    check_share: float | None
    """Share of the time in which replicas repeat each other's passes, to find one with wrong gradients. Default:
    0.01, or 0.03 with guests; 0 with rewards, other objectives than the loss, and a linear probe
    (docs/faults.md).
    """
    stall_timeout: float | None
    """Seconds without any progress after which a replica is replaced. A slow one may take any time. Default: the
    larger of 120 and the time of ten usual steps.
    """
    eval_steps: float | None
    """Steps between evaluations, counted as in `max_steps`; below 1, a share of `max_steps`. Default: at the start,
    at the end, and [up to nine times between](monitoring.md#evaluations).
    """
    max_eval_samples: int | None
    """Held-out examples per evaluation, a fixed random sample; `null`: all. The default rises to what costs 5 % of
    the run. `zoray eval` uses all.
    """
    load_best_model_at_end: bool
    """`zoray export`, `predict` and `eval`, and `serve` of a finished run, take [the best evaluated
    step](results.md#which-step-is-taken); `false`: the last one.
    """
    save_steps: float | None
    """Steps between snapshots that are kept, counted as in `max_steps`; below 1, a share of `max_steps`. Default:
    when one saves replay time, and two are kept. Those of the best evaluation and the last step always are.
    """
    save_total_limit: int | None
    """Most snapshots to keep. The oldest are deleted, but never the newest or the best. Default: all."""
    compact: bool
    """Drop the commits before the newest snapshot as the run goes on, as [`zoray compact`](operations.md#disk-space)
    does. Earlier steps without a snapshot are then out of reach.
    """
    snapshot_dir: Path | None
    """Folder or object store (`s3://...`) for snapshots. Default: the run's own folder."""
    output_dir: Path
    """Folder or [bucket](operations.md#runs-in-a-bucket) (`s3://...`, `gs://...`) for the run's folder."""
    run_name: str | None
    """Default: the file's name and four random digits."""
    metrics_port: int
    """Port of the run's page, `/metrics` and `/status`; 0: any free one."""
    report_to: str | Sequence[str]
    """Experiment trackers: one, a list, or `all` that are installed."""
    format: Literal[11]
    """Written by Zoray into a run's config.yaml: the format of the stored run."""
    inherited: Mapping[Any, Any] | None
    """Written by Zoray for a run of an [earlier release](operations.md#older-runs)."""
