"""`zoray export`: a stored run as a Hugging Face model or a LoRA adapter."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from launch.policy import policy_of
from launch.results import card, stored
from launch.results.base_weights import check_base_weights, scratch_folder
from launch.results.held import held_step
from launch.stored.code import replaying
from launch.terminal.console import plain_console
from launch.terminal.outcome import step_to_load
from zoray.data.encoders import is_built_in
from zoray.data.prompting import save_prompting
from zoray.errors import NumericsError, RunError, shorten
from zoray.ledger.log import Ledger
from zoray.model.forward.token_rows import TokenRows
from zoray.model.replica import Replica
from zoray.model.weights.base_settings import save_tokenizer
from zoray.model.weights.mapped import weights_in_files
from zoray.model.weights.masked import is_masked
from zoray.model.weights.source import load_tokenizer
from zoray.run.export import Comparison, Export
from zoray.run.folder import RunFolder
from zoray.run.origin import add_origin
from zoray.run.snapshot import replay
from zoray.run.usage.generation import generation_note, remove_unused
from zoray.run.usage.tokenizer import exported_tokenizer, fit_tokenizer
from zoray.schema import RunConfig
from zoray.schema.prompt import MASK
from zoray.step.trainables import make_trainable
from zoray.system import files
from zoray.system.deleting import remove_dead_drafts


def export(
    run: str,
    to: str,
    step: int | None,
    adapter: bool,
    output_dir: str,
    overrides: Sequence[str] = (),
    trust: bool = False,
    check_base: bool = False,
) -> None:
    """Write the model, its configuration and its tokenizer to a new folder, config.json last.

    `zoray export --help` describes the arguments.

    Raises:
        NumericsError: The export, loaded again, is not the trained model. Nothing of it is left.
        RunError: The folder is not empty or cannot be written, or `adapter` is asked of a run without one.
    """
    with replaying(run, output_dir, trust, salvages=True):
        # Transformers imports DeepSpeed if it is there, which otherwise warns of a machine without a GPU.
        os.environ.setdefault("DS_ACCELERATOR", "cpu")
        to = files.expanded(to)
        folder, config, ledger = stored.open_run(run, output_dir, overrides=overrides, salvages=True)

        def choose(ledger: Ledger) -> int | None:
            return step_to_load(folder, config, ledger.next_step, step, ledger.floor)

        with held_step(folder, config, ledger, choose) as (held, chosen):
            _write(folder, config, held, chosen, to, adapter, overrides, check_base, trust)


def _write(
    folder: RunFolder,
    config: RunConfig,
    ledger: Ledger,
    goal: int,
    to: str,
    adapter: bool,
    overrides: Sequence[str],
    check_base: bool,
    trust: bool,
) -> None:
    _require_exportable(config, folder.name, adapter)
    try:
        _require_new(to)
        stored.require_model(config)
        tokenizer = load_tokenizer(config.model_keys)
        header = card.completed_header(folder, config, ledger, tokenizer, trust)
        usage = card.usage_of(folder, config, header, tokenizer, goal)
        proven = _adapter_alone(folder, config, ledger, goal) if adapter and not check_base else None
        has_base = proven is None
        is_base_checked = has_base or check_base_weights(folder, config, ledger, overrides)
        with files.new_files(to, last="adapter_config.json" if adapter else "config.json") as staging:
            scratch = scratch_folder(config, staging.parent)
            with weights_in_files(scratch) if has_base else nullcontext():
                replica, digest = proven or (stored.base_replica(folder, config, ledger), "")
                exporter = Export(config, tokenizer, replica.model, adapter, stored.labels_of(ledger), has_base, usage)
                if has_base:
                    digest = stored.advance_weights(replica, folder, config, ledger, goal)
                described = f"{'adapter' if adapter else 'model'} of step {goal}, digest {digest}"
                exporter.write(replica.model, staging)
            del replica, proven  # the trained model and the reloaded one may not both fit
            with weights_in_files(scratch, read_only=True) if has_base else nullcontext():
                comparison = exporter.check(staging)
            changes = save_prompting(config, ledger.header.get("prompting"), tokenizer, staging)
            changes += remove_unused(config, header, staging)
            if adapter and config.task.generates:  # peft generates with the base model's file
                changes += filter(None, [generation_note(config, header)])
            tokenizer_notes = save_tokenizer(config.model_keys, tokenizer, staging)
            tokenizer_notes += fit_tokenizer(config, tokenizer, staging)
            warning = None
            if is_built_in(config.task):  # a user's task may have no use for a tokenizer
                exported = exporter.check_tokenizer(partial(exported_tokenizer, config, staging))
                warning = card.compare_with_run(config, header, exported)
            policy_of(config).extend_model_card(folder, ledger.next_step, staging / "README.md")
            add_origin(folder, config, staging / "README.md")
            if "prompt" in header:
                (staging / "prompt.txt").write_text(
                    _with_own_mask(header["prompt"], config, tokenizer), encoding="utf-8"
                )
    except Exception as error:
        # The library `tokenizers` raises a plain `Exception` for a full disk.
        if not (isinstance(error, OSError | SafetensorError) or "(os error " in str(error)):
            raise
        advice = getattr(error, "advice", "name a folder with room for the model")
        raise RunError(f"The model cannot be written: {error}.", where="--to", advice=advice) from error
    for change in changes:
        plain_console().print(change)
    for note in (*exporter.notes, *tokenizer_notes):
        plain_console(stderr=True).print(f"note: {note}")
    if card.lacks_tools(config, header):
        plain_console(stderr=True).print(f"note: {card.UNKNOWN_TOOLS}")
    if warning:
        plain_console(stderr=True).print(f"warning: {warning}")
    if has_base:
        _report(comparison)
    else:
        plain_console().print("the replay gives the run's recorded digest, and peft loads every tensor of the adapter")
        weights = "" if is_base_checked else "the base model's weights, which cannot be read here, and "
        plain_console().print(f"not checked: {weights}the export's logits (--check-base)")
    plain_console().print(f"{described}: {to}")


def _adapter_alone(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int) -> tuple[Replica, str] | None:
    """Return a replica at the step without base weights, and its digest; or None if it or its proof needs them.

    The proof is the last recorded digest up to the step, or else the first one after it.

    Raises:
        NumericsError: The replay does not give that digest.
    """
    agreed = folder.agreed_digests(ledger)
    recorded = {number: digest for number, (digest, _) in agreed.items()}
    replica = stored.replica_without_base(folder, config, ledger)
    if replica is None:
        why = "the adapter's first weights depend on it"
    elif any(isinstance(module, TokenRows) for module in replica.model.modules()):
        why = "the adapter has whole rows of its embeddings"
    elif not recorded:
        why = "the run has recorded no digest yet"
    elif ledger.floor and step < max(1, min(recorded)):
        why = "no digest of a compacted run proves its first weights"
    else:
        proof = max((number for number in recorded if number <= step), default=min(recorded))
        if step < ledger.floor_step:
            proof = step  # no commit leads there from an earlier one
        if proof == step:
            digest = stored.advance_weights(replica, folder, config, ledger, step)
        else:
            # A later snapshot would prove nothing of the first weights.
            snapshots = folder.snapshots_of(config) if proof < step else None
            replay(replica, ledger, snapshots, agreed, proof)
            digest = f"{replica.digest():016x}"
        if digest != recorded[proof]:
            what = f"Replay gives the digest {digest} at step {proof}, and the replicas had {recorded[proof]}."
            advice = "run `zoray verify --check-base`; with --check-base, export does not need this digest"
            raise NumericsError(what, where=folder.address, advice=advice)
        if proof > step:
            replica = stored.replica_without_base(folder, config, ledger)
            assert replica is not None
        for commits in ledger.chunks(replica.step, step):
            replica.apply(commits)
        return replica, digest if proof == step else f"{replica.digest():016x}"
    plain_console(stderr=True).print(f"note: the base model is loaded, because {why}")
    return None


def has_adapter_export(config: RunConfig) -> bool:
    """Return whether a run can be exported with `--adapter`."""
    try:
        _require_exportable(config, "", adapter=True)
    except RunError:
        return False
    return True


def _require_exportable(config: RunConfig, name: str, adapter: bool) -> None:
    """Refuse `--adapter` for a run that has none to export, and a whole model if only the engine has its weights."""
    if adapter:
        make_trainable(config).check_adapter_export(name)
        if config.layers is not None:
            what = f"{name} has only the first layers of its base model, so its adapter fits no other."
            raise RunError(what, where="--adapter", advice="leave --adapter out to get a whole, smaller model")
        if config.from_run and not config.from_adapter:
            what = f"{name} began from the trained weights of {config.from_run}, so its adapter fits no other model."
            raise RunError(what, where="--adapter", advice="leave --adapter out to get the whole model")
    elif config.engine_rule.is_external:
        what = f"Only {config.engine_rule.title} has this run's base model."
        raise RunError(what, where="--to", advice="add --adapter, and serve both")


def _report(comparison: Comparison | None) -> None:
    """Print how close the export is to the trained model."""
    if comparison is None:
        plain_console().print("the export has the trained weights; only the run's engine can run them")
        return
    error, effect = comparison
    plain_console().print(
        f"the export's logits differ from the trained model's by {error:.2g}; training moved them by {effect:.2g}"
    )


def _with_own_mask(prompt: str, config: RunConfig, tokenizer: Any) -> str:
    """Return a prompt of label words, with the mask token of a masked language model."""
    if not is_masked(config.model_keys):
        return prompt
    before, after = MASK.split(prompt)
    return f"{before.rstrip()}{tokenizer.mask_token}{after}"  # as in training: the white space belongs to the word


def _require_new(to: str) -> None:
    """Refuse a place that is not empty or cannot be written, before a replay that may take long."""
    if not files.is_uri(to):
        remove_dead_drafts(Path(to))
    names = files.list_names(to)
    if names:
        raise RunError(f"The folder to export to is not empty: {shorten(names)}.", where=to, advice="name another one")
    files.check_writable(to)
