"""The top-level keys of a run, with the checks that need one key alone."""

from __future__ import annotations

import math
import re
from typing import Annotated, Literal

from pydantic import Discriminator, Tag, ValidationInfo, field_validator

from zoray.ledger.commits import MAX_DIRECTIONS
from zoray.schema.batch_schedule import LARGEST_SIZES, Grow, first_size, read_grow
from zoray.schema.estimators import EstimatorName
from zoray.schema.memory import MemoryConfig, QuantizationConfig
from zoray.schema.privacy import PrivacyConfig
from zoray.schema.section import Section, invalid, key, refuse_credentials
from zoray.schema.sites import MAX_SITES, SiteConfig, checked_sites
from zoray.schema.tasks import TaskConfig
from zoray.schema.tasks.base import FUNCTION
from zoray.schema.trainables import TrainableConfig
from zoray.schema.traits import InheritedConfig
from zoray.spsa.methods import METHODS
from zoray.spsa.methods.base import Schedule
from zoray.system.files import bucket_fault
from zoray.system.release import FORMAT

TrackerName = Literal["tensorboard", "wandb", "mlflow", "comet_ml", "aim", "clearml", "dvclive", "swanlab", "trackio"]
"""An experiment tracker, by its name in Hugging Face's `report_to`: those that `accelerate.tracking` knows."""


class TopLevelKeys(Section):
    """The fields of `RunConfig`."""

    model: str = key(
        ...,
        "The base model: a folder, a name on the Hugging Face hub, or a folder of an object store (`s3://...`, "
        "`gs://...`). Or a LoRA adapter, which then becomes `from_adapter`. With `from_run`, it may be left out.",
        fixed="content",
        min_length=1,
    )
    revision: str | None = key(
        None,
        "For a model on the hub: a branch, a tag or a commit. Default: `main`. The run's config.yaml records the "
        "commit, so that later replicas, `resume` and `export` load the same files.",
        fixed="content",
        min_length=1,
    )
    from_adapter: str | None = key(
        None,
        "A LoRA adapter in `peft`'s format, named as `model` is, which the run trains further. With "
        "`trainable: calibrated` it stays frozen, under the new adapters (docs/methods.md).",
        fixed="content",
        min_length=1,
    )
    from_adapter_revision: str | None = key(None, "As `revision`, for that adapter.", fixed="content", min_length=1)
    from_run: str | None = key(
        None,
        "Another run, from whose model this one begins: a name under `output_dir`, a path or an address; with `zoray "
        "submit` and `zoray render`, on the cluster. It sets `model` and `from_adapter`, and the default of "
        "`quantization`. The new run keeps a copy of what it needs.",
        fixed=True,
        min_length=1,
    )
    from_run_step: int | None = key(
        None,
        "The step of that run. Default: the one that `zoray export` takes, usually the best. The run's config.yaml "
        "records it.",
        fixed=True,
        ge=0,
    )
    teacher: str | None = key(
        None,
        "A model with the same vocabulary, named as `model` is, to distill on the run's own samples (docs/reward.md). "
        "The key implies `task.kind: reward`.",
        fixed="content",
        min_length=1,
    )
    teacher_revision: str | None = key(None, "As `revision`, for the teacher.", fixed="content", min_length=1)
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = key(
        "auto",
        "Data type of the weights. `auto`: float32 on CPUs; on GPUs bfloat16, if the first replica's GPU has it "
        "(docs/gpus.md). The run's config.yaml records the choice.",
        fixed=True,
    )
    layers: int | None = key(
        None,
        "Use only the first layers of the model. With `head` this is faster, and may score better or worse.",
        fixed=True,
        ge=1,
    )
    quantization: QuantizationConfig | None = key(
        None, "Quantize the frozen weights: `{bits: 4}`. For `head`, adapters and `scales`.", fixed=True
    )
    trust_remote_code: bool = key(False, "Run Python code that comes with the model.")
    trainable: TrainableConfig = key(
        "full",
        "What is trained. Two values are recipes, which train by SPSA: `calibrated` adapters, and `head`, a linear "
        "probe for a classification. The recipe `optimizer: adamw` trains `lora`, by default `{lora: {r: 2, "
        "lora_alpha: 16, target_modules: all-linear}}`, key by key; with `privacy`, it trains `head` in a "
        "classification without a prompt (docs/privacy.md). The other values are `full`, `bias_and_norm`, a regular "
        "expression for names of parameters, `subspace` adapters, and the `scales` of a 4-bit model. `core` means "
        "`head` in a classification, and `subspace` otherwise. With `muon`, `full` leaves embeddings, norms and "
        "biases as they are, and `'.*'` trains them too.",
        fixed=True,
    )
    trainable_tokens: list[str] | None = key(
        None,
        "Tokens whose rows in frozen embeddings and a frozen head are trained too; `[]` means none. Default: the "
        "added tokens of the training data that the model has not learned (docs/methods.md).",
        fixed=True,
    )
    task: TaskConfig = key(..., "The task and its data.", fixed=True)
    sites: dict[str, SiteConfig] | None = key(
        None,
        "Data that stay where they are, in place of `task.train`: `{north: {train: /data/a.csv}, ...}`. Batch sizes "
        "and `replicas` then count for each site (docs/privacy.md).",
        fixed=True,
        min_length=1,
        max_length=MAX_SITES,
    )
    site_timeout: float | None = key(
        None, "Seconds after which steps go on without a site that has no replica. Default: they wait.", gt=0
    )
    site: str | None = key(None, "For commands that read data, such as `preview` and `eval`: this machine's site.")
    privacy: PrivacyConfig | None = key(
        None,
        "Differential privacy: `{epsilon: 3, delta: 1.0e-5}`. It changes some defaults (docs/privacy.md).",
        fixed=True,
    )
    objective: str = key(
        "loss",
        "What is minimized: the `loss`, 1 - `accuracy`, 1 - `f1` (generated text), or the negative of a function "
        "`package.module:function` (docs/tasks.md).",
        fixed=True,
    )
    estimator: EstimatorName = key(
        "backprop",
        "How the gradient is estimated; a recipe, `optimizer` or `method` sets it. `spsa`: zeroth-order, from "
        "differences of losses; works for any score. `backprop`: from a backward pass, which needs a differentiable "
        "loss.",
        fixed=True,
    )
    optimizer: str = key(
        "adamw",
        "`adamw` is the recipe for a model whose backward pass fits: AdamW on LoRA adapters, with the gradient sent "
        "in a few bits a weight (docs/recipes.md). The other values are `muon`, which sends orthogonalized sketches "
        "and can train all weights, and a class of yours, `package.module:Class`. It implies `estimator: backprop`.",
        fixed=True,
    )
    loss: str = key(
        "likelihood",
        "What is backpropagated: the targets' `likelihood`; `policy_gradient`, the default with rewards "
        "(docs/reward.md); `dpo`, the default of `adamw` if columns of preference pairs are recognized or `beta` is "
        "given (docs/tasks.md); or a class of yours, `package.module:Class` (docs/python.md).",
        fixed=True,
    )
    beta: float | None = key(
        None,
        "Weight of the KL term against the reference, which is the model at step 0. Default: 0.1 with "
        "`dpo`, 0 with `policy_gradient`.",
        fixed=True,
        ge=0,
    )
    scale_rewards: Literal["none", "group", "batch"] = key(
        "none",
        "For `policy_gradient`: divide advantages by the standard deviation of their group's rewards, or the step's.",
        fixed=True,
    )
    mask_truncated_completions: bool = key(
        False, "For `policy_gradient`: ignore completions that `task.max_new_tokens` truncated.", fixed=True
    )
    method: str = key(
        "curvature",
        "For `spsa`: how losses become an update (docs/methods.md). A recipe sets it; the key implies "
        "`estimator: spsa`. `grouped`: steps of one length, from one loss for each direction. `bold_driver`: steps "
        "that grow while the loss falls. `evolution`: steps of one length, from two losses for each direction. `mezo`: "
        "plain SGD. `fzoo`: one-sided losses on one batch per step, divided by their deviation. `curvature`: SGD "
        "scaled by the measured curvature.",
        fixed=True,
    )
    learning_rate: float | None = key(
        None,
        "Its meaning depends on the method, and each recipe has a default. With `adamw` it is torch's, and the "
        "default follows from the model's hidden size (docs/recipes.md). `calibrated` and `find_rate` have 0.014, "
        "and less in a run with more steps than a step has directions (docs/methods.md). `mezo` and `fzoo` need one, "
        "which `zoray tune` finds. `curvature` has 0.1. `subspace` has 0.01 up to 20 steps and less in longer runs; "
        "with rewards, 0.02. With `muon` it is the size of a step relative to the weights (docs/methods.md).",
        fixed=True,
        ge=0,
    )
    find_rate: bool = key(
        False,
        "For `grouped`, which it implies: the first steps measure how steep the loss is, and scale `learning_rate` to "
        "the model.",
        fixed=True,
    )
    lr_scheduler_type: Schedule = key("linear", "`linear` and `cosine` fall to 0 at `max_steps`.", fixed=True)
    warmup_steps: float = key(
        0.0,
        "For `backprop`: steps in which the learning rate rises from 0, counted as in `max_steps`; below 1, a share of "
        "`max_steps`.",
        fixed=True,
        ge=0,
    )
    warmup_ratio: float = key(
        0.0, "For `backprop`: the same as a share of `max_steps`. `warmup_steps` wins over it.", fixed=True, ge=0, le=1
    )
    adam_beta1: float = key(0.9, "For `adamw`: decay of the first moment; with rewards, 0.5.", fixed=True, ge=0, lt=1)
    adam_beta2: float = key(0.999, "For `adamw`: decay of the second moment.", fixed=True, ge=0, lt=1)
    adam_epsilon: float = key(1e-8, "For `adamw`: added to the root of the second moment.", fixed=True, ge=0)
    max_grad_norm: float = key(1.0, "For `adamw`: clip a step's gradient to this norm; 0: never.", fixed=True, ge=0)
    slope_bits: Literal[1, 2, 4, 8] = key(2, "For `adamw`: bits of the gradient sent per trained weight.", fixed=True)
    weight_decay: float = key(
        0.0,
        "A step multiplies the weights by 1 - learning rate * this; with `adamw`, not biases and norms.",
        fixed=True,
        ge=0,
    )
    epsilon: float = key(
        1e-3,
        "SPSA measures the loss at weights ± epsilon × direction. Usually 0.001; 0.003 in 16 bits.",
        fixed=True,
        gt=0,
    )
    seed: int = key(0, "Seed of the directions, the data order and new weights.", fixed=True, ge=0, le=2**63 - 1)
    max_steps: int = key(
        ...,
        "Length of the run, in steps of the first batch. A larger batch counts as the steps whose work it does, so the "
        "run then has fewer (docs/scaling.md). -1 is the same as leaving it out. Default: one epoch, but up to 32 "
        "steps for a small table, and at least 100 for `calibrated` with label words; 100 with `head` and `subspace`.",
        fixed=True,
        ge=1,
        lt=2**32,
    )
    num_train_epochs: float | None = key(
        None,
        "Epochs of the run, whatever the batch becomes. `max_steps` is computed from them, unless it is given.",
        fixed=True,
        gt=0,
    )
    expected_examples: int | None = key(
        None,
        "Filled in with a computed `max_steps`: the number of examples behind it. The run checks it against the "
        "tokenized data. It also marks a length in epochs, which a changed batch counts in examples.",
        ge=1,
    )
    directions: int = key(
        16,
        "For `spsa`: directions per step, on all replicas together. Or a schedule of them, as in `batch_size`. "
        "Default with `method`: 16; 32 with `find_rate` or rewards.",
        fixed=True,
        ge=1,
        le=MAX_DIRECTIONS,
    )
    # A direction's gain per example goes as 1 / (batch + gradient noise), so small batches learn most per forward pass:
    # 4 reach MeZO's loss in 0.6 to 0.8 of the passes that 16 take. 1 learns no more, and is slower on short examples.
    per_direction_batch_size: int = key(
        4, "For `spsa`: examples for each direction. Default with `method`: 4; 2 with `find_rate`.", fixed=True, ge=1
    )
    directions_per_pass: int = key(
        None,
        "For `spsa`: directions in one forward pass. Lower it if a pass does not fit into memory, or if a step has "
        "fewer passes than there are replicas. It does not change a step's examples, except with `head`, and with "
        "`grouped` if there is no `directions_per_group`. Default with `method`: 8 with GPUs and 2 on CPUs, or "
        "[fewer](gpus.md#the-size-of-a-pass); [with rewards](gpus.md#sampling), 8 or more.",
        fixed=True,
        ge=1,
    )
    directions_per_group: int | None = key(
        None,
        "For `method: grouped`: directions that share their examples. A pass has whole groups or an equal part of one, "
        "so `directions_per_pass` is rounded down to such a size. Default: 8 with `calibrated` and `find_rate`; "
        "otherwise each pass is a group.",
        fixed=True,
        ge=1,
    )
    batch_size: int = key(
        16,
        "For `backprop`: examples per step, on all replicas together. Or a schedule, with the size from each step of "
        "the ledger on: `{0: 16, 200: 64}`. The learning rate and the run's end follow it (docs/scaling.md). With "
        "rewards: prompts, by default 4. With `privacy`: 1,024. It is 8 on few texts or chats (docs/recipes.md).",
        fixed=True,
        ge=1,
    )
    per_pass_batch_size: int = key(
        None,
        "For `backprop`: examples in one backward pass. Lower it if a pass does not fit into memory, or if a step has "
        "fewer passes than there are replicas. Default: [the fewest that keep the device busy]"
        "(gpus.md#the-size-of-a-pass), at most 8 with GPUs and 4 on CPUs; with rewards 2, and [on GPUs]"
        "(gpus.md#sampling) a replica's share of a step.",
        fixed=True,
        ge=1,
    )
    grow: Grow | None = key(
        None,
        "Let `batch_size` or `directions` grow. `replicas` (or `true`): so that all replicas at work have equally many "
        "passes; the result then depends on the machines. `noise`: with the gradient's noise scale, whatever the "
        "machines. Default: the batch is what the run file says (docs/scaling.md).",
    )
    max_batch_size: int | None = key(
        None,
        "For `grow` and `zoray scale --grow`: the batch grows to at most this many examples, at each site. With `spsa` "
        "they are `directions` × `per_direction_batch_size`. It does not limit a schedule. Default: growth "
        "[stops by itself](scaling.md#where-growth-stops) before the run would end worse.",
        ge=1,
    )
    delay: Literal[0, 1, 2] = key(
        0,
        "For adapters: a step's passes begin before this many earlier steps are committed, so replicas need not wait "
        "for stragglers and the network. The result still does not depend on the machines (docs/scaling.md). "
        "Default: 1 for `adamw`, and for `calibrated` without a reward, with a fixed batch, at least 300 steps and the "
        "memory for it; 2 if `adamw` trains a classification head. Otherwise 0.",
        fixed=True,
    )
    bytes_per_step: int = key(
        64_000,
        "For `muon`: size limit of a commit, and of each pass's message.",
        fixed=True,
        ge=1,
        le=2**28,
    )
    aggregation: Literal["mean", "trimmed_mean", "median"] = key(
        "mean",
        "For `backprop`: how the passes of a step are combined. With `trimmed_mean` and `median`, one bad pass cannot "
        "wreck a step; they need 3 passes or more.",
        fixed=True,
    )
    backprop_blocks: int | None = key(
        None, "For `backprop`: number of top blocks to backpropagate through. Default: all.", fixed=True, ge=1
    )
    lower_blocks: Literal["frozen", "spsa"] = key(
        "frozen",
        "For `muon` with `backprop_blocks`: whether the blocks below are frozen, or learn by SPSA.",
        fixed=True,
    )
    gradient_checkpointing: Literal["auto"] | bool = key(
        "auto",
        "For `backprop`: recompute each block's activations in the backward pass. `false` is faster, needs more "
        "memory, and excludes `streamed`. With resident weights, `auto` decides for each pass by the free memory. "
        "All give the same ledger.",
    )
    replicas: int = key(
        2,
        "Copies of the model that work on the run, as far as machines have room. `zoray scale` changes it. Those "
        "beyond a step's passes make the run faster only with `grow`. A new run on this machine's GPUs takes as many "
        "as have work by default.",
        ge=1,
    )
    threads_per_replica: int = key(
        1, "CPU threads of each process. A new run on this machine's CPUs shares its cores by default.", ge=1
    )
    gpus_per_replica: float = key(
        0.0,
        "GPUs of each process: a whole number, or a share of one; 0: compute on CPUs. By default, a new run takes 1 "
        "if [there are GPUs](gpus.md#which-gpus-a-run-takes), or with `accelerator_type`.",
        ge=0,
    )
    accelerator_type: str | None = key(
        None,
        "Type of the replicas' GPUs, by Ray's name for it: `A100`, `L4`. `ray status -v` lists those of a cluster. "
        "It decides the default size of a pass. Default: any.",
        min_length=1,
    )
    memory: MemoryConfig = key(MemoryConfig(), "Where a replica keeps its weights.")
    coordinator_node: Literal["head", "worker"] = key(
        "head",
        "Where the coordinator runs on a cluster. `worker`: on another machine that sees the run's folder, if there is "
        "one.",
    )
    check_share: float | None = key(
        None,
        "Share of the time in which replicas repeat each other's passes, to find one with wrong gradients. Default: "
        "0.01, or 0.03 with guests; 0 with rewards, other objectives than the loss, and a linear probe "
        "(docs/faults.md).",
        ge=0,
        le=1,
    )
    stall_timeout: float | None = key(
        None,
        "Seconds without any progress after which a replica is replaced. A slow one may take any time. Default: the "
        "larger of 120 and the time of ten usual steps.",
        ge=10,
    )
    eval_steps: int | None = key(
        None,
        "Steps between evaluations, counted as in `max_steps`; below 1, a share of `max_steps`. Default: at the start, "
        "at the end, and [up to nine times between](monitoring.md#evaluations).",
        ge=1,
    )
    max_eval_samples: int | None = key(
        200,
        "Held-out examples per evaluation, a fixed random sample; `null`: all. The default rises to what costs 5 % of "
        "the run. `zoray eval` uses all.",
        ge=1,
    )
    load_best_model_at_end: bool = key(
        True,
        "`zoray export`, `predict` and `eval`, and `serve` of a finished run, take [the best evaluated step]"
        "(results.md#which-step-is-taken); `false`: the last one.",
    )
    save_steps: int | None = key(
        None,
        "Steps between snapshots that are kept, counted as in `max_steps`; below 1, a share of `max_steps`. Default: "
        "when one saves replay time, and two are kept. Those of the best evaluation and the last step always are.",
        ge=1,
    )
    save_total_limit: int | None = key(
        None, "Most snapshots to keep. The oldest are deleted, but never the newest or the best. Default: all.", ge=1
    )
    compact: bool = key(
        False,
        "Drop the commits before the newest snapshot as the run goes on, as [`zoray compact`](operations.md#disk-space)"
        " does. Earlier steps without a snapshot are then out of reach.",
    )
    snapshot_dir: str | None = key(
        None, "Folder or object store (`s3://...`) for snapshots. Default: the run's own folder.", min_length=1
    )
    output_dir: str = key(
        "runs",
        "Folder or [bucket](operations.md#runs-in-a-bucket) (`s3://...`, `gs://...`) for the run's folder.",
        min_length=1,
    )
    run_name: str | None = key(None, "Default: the file's name and four random digits.")
    metrics_port: int = key(0, "Port of the run's page, `/metrics` and `/status`; 0: any free one.", ge=0, le=65535)
    report_to: Annotated[
        Annotated[Literal["none", "all"] | TrackerName, Tag("name")] | Annotated[list[TrackerName], Tag("list")],
        Discriminator(lambda value: "list" if isinstance(value, list) else "name"),
    ] = key("none", "Experiment trackers: one, a list, or `all` that are installed.")
    format: Literal[11] = key(FORMAT, "Written by Zoray into a run's config.yaml: the format of the stored run.")
    inherited: InheritedConfig | None = key(
        None, "Written by Zoray for a run of an [earlier release](operations.md#older-runs).", fixed=True
    )

    @field_validator("eval_steps", "save_steps", mode="before")
    @classmethod
    def _share_in_steps(cls, value: object, info: ValidationInfo) -> object:
        if not isinstance(value, float) or not 0 < value < 1:
            return value
        steps = info.data.get("max_steps", 1)  # if it is wrong, it has an error of its own
        return max(1, math.ceil(round(value * steps, 6)))  # in floats, 0.07 * 100 is above 7

    @field_validator("delay", mode="before")
    @classmethod
    def _not_given(cls, value: object) -> object:
        return 0 if value is None else value  # `zoray.run_file.default_delay` has the default of a new run

    @field_validator("save_total_limit", mode="before")
    @classmethod
    def _no_limit(cls, value: object) -> object:
        return None if type(value) is int and value <= 0 else value  # as in transformers

    @field_validator(*LARGEST_SIZES, mode="before", json_schema_input_type=int | dict[int, int])
    @classmethod
    def _first_size(cls, value: object, info: ValidationInfo) -> object:
        return first_size(str(info.field_name), value)  # `RunConfig` keeps the later ones

    @field_validator("grow", mode="before")
    @classmethod
    def _is_a_way_to_grow(cls, value: object) -> object:
        return read_grow(value)

    @field_validator("sites")
    @classmethod
    def _sites_are_valid(cls, value: dict[str, SiteConfig] | None) -> dict[str, SiteConfig] | None:
        return value and checked_sites(value)

    @field_validator("run_name")
    @classmethod
    def _is_a_folder_name(cls, value: str | None) -> str | None:
        if value is not None and not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", value):
            advice = "Use letters, digits, dots, hyphens and underscores; output_dir names the folder around it."
            raise invalid("run_name", f"{value!r} cannot be the name of a run's folder.", advice)
        return value

    @field_validator("output_dir")
    @classmethod
    def _can_hold_runs(cls, value: str) -> str:
        if fault := bucket_fault(value):
            raise invalid("output_dir", fault, "Name a folder, s3://BUCKET/FOLDER or gs://BUCKET/FOLDER.")
        return value

    @field_validator("gpus_per_replica")
    @classmethod
    def _is_a_share_or_whole(cls, value: float) -> float:
        if value > 1 and not value.is_integer():
            what = f"Ray gives a process a share of one GPU or whole GPUs, and not {value:g}."
            raise invalid("gpus_per_replica", what, "Give a whole number, or one below 1.")
        return value

    @field_validator("objective")
    @classmethod
    def _is_an_objective(cls, value: str) -> str:
        if not re.fullmatch(rf"loss|accuracy|f1|{FUNCTION}", value):
            advice = "Use loss, accuracy, f1, or a function of your own: package.module:function."
            raise invalid("objective", f"There is no objective {value!r}.", advice)
        return value

    @field_validator("method")
    @classmethod
    def _is_a_method(cls, value: str) -> str:
        if value not in METHODS:
            raise invalid("method", f"There is no method {value!r}.", f"Use one of {', '.join(METHODS)}.")
        return value

    @field_validator("model", "from_adapter", "from_run", "teacher", "snapshot_dir")
    @classmethod
    def _has_no_credentials(cls, value: str | None, info: ValidationInfo) -> str | None:
        return refuse_credentials(value, str(info.field_name))
