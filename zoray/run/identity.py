"""What replicas must have in common to share a ledger, and which model, data and configuration a ledger belongs to.

The checks raise a `RunError` or a `LedgerError` that names the first difference.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, cast

from zoray.errors import LedgerError, RunError
from zoray.ledger.header import Header, RecordedIdentity
from zoray.model.weights.adapter_source import adapter_digest, adapter_settings
from zoray.run.model_settings import changed_settings, read_settings
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import LabelWordsTask
from zoray.schema.traits import Trait
from zoray.system.release import FORMAT, __version__
from zoray.system.sources import code_digest as code_digest
from zoray.user_code.functions import SOURCE, source_digests

if TYPE_CHECKING:
    # These need torch, and the coordinator does without it.
    from zoray.data.base import Task
    from zoray.model.replica import Replica

_log = logging.getLogger(__name__)

RESPELLED_ADAPTER = (
    "from_adapter has other files than at the run's start. Its weights and lora_alpha are compared, but the run "
    "has not recorded use_rslora and alpha_pattern: make sure that they are unchanged"
)

_DIGITS_OF_FILES = 16
"""Length of the digest of an adapter's files. That of its content is longer."""

_WORDS = {
    "version": "version of Zoray",
    "code": "code of Zoray",
    "config": "configuration",
    "adapter": "adapter to continue",
    "base": "base model",
    "layout": "set of trainable parameters",
    "data": "training data",
    "proof": "way to run the model",
    "objective": "objective",
}


@dataclass(frozen=True, slots=True)
class Identity:
    """What decides the numbers a replica computes.

    Attributes:
        code: Digest (hex) of Zoray's sources.
        config: Digest (hex) of the keys of the configuration that change the numbers.
        base: Digest (hex) of the base model with new heads and adapters.
        layout: Digest (hex) of the trainable parameters' names, shapes and dtypes.
        data: Digest (hex) of the tokenized training data.
        proof: How the model is run, as the JSON of a `SelfCheck`.
        objective: What the run minimizes; of a user's function, with a digest of its source.
        settings: What changes the outputs in the base model's config.json, as JSON. Empty if it has no such file.
        adapter: What `identify_adapter` returns. Replicas must agree in its first word.
    """

    version: str
    code: str
    config: str
    base: str
    layout: str
    data: str
    proof: dict[str, Any]
    objective: str = "loss"
    settings: str = ""
    adapter: str = ""

    def check(self, other: Identity, who: str) -> None:
        """Refuse the replica `who`, whose identity is `other`, if it differs."""
        advice = "every machine must have the same files and the same version of Zoray"
        for field, word in _WORDS.items():
            mine = getattr(self, field)
            theirs = getattr(other, field)
            if _differ(field, mine, theirs):
                what = f"{who} has another {word}: {theirs}, not {mine}."
                raise RunError(what, where=f"handshake, {field}", advice=advice)
        if changes := changed_settings(self.settings, other.settings):
            what = f"{who} has another base model. In its config.json, {'; '.join(changes)}."
            raise RunError(what, where="handshake, settings", advice=advice)


def identify(replica: Replica, data: str, config: RunConfig, base: str | None = None) -> Identity:
    """Return the identity of a replica at step 0, after `Worker.prepare`.

    Args:
        data: Digest of the training data.
        base: Digest of the base model, if another replica has computed it of the same bytes.
    """
    own_classes = source_digests({"loss": config.loss, "optimizer": config.optimizer}, config.task.functions_dir)
    is_pretrained = any(hasattr(module, "name_or_path") for module in replica.model.modules())
    return Identity(
        version=__version__,
        code=code_digest(),
        config=_config_digest(config),
        base=base or f"{replica.base_digest(Trait.DIGEST_BY_INDEX in config.traits):016x}",
        layout=replica.layout.identity,
        data=data,
        proof={**asdict(replica.self_check), "reasons": []} if replica.self_check else {},
        objective=SOURCE.join([replica.objective.identity, *own_classes]),
        settings=read_settings(config.model_keys) if is_pretrained else "",
        adapter=identify_adapter(config),
    )


def identify_adapter(config: RunConfig) -> str:
    """Return three words on the adapter that a run continues, or an empty text.

    The first is the digest of its content. A ledger may know only the other two: the digest of its files,
    and its rounded `lora_alpha`.
    """
    keys = config.adapter_keys
    if keys is None:
        return ""
    from zoray.step.trainables.saved_adapter import SavedAdapter

    return f"{SavedAdapter(keys).digest} {adapter_digest(keys)} {max(1, round(adapter_settings(keys).lora_alpha))}"


def check_newcomer(identity: Identity, config: RunConfig, who: str) -> None:
    """Refuse a replica whose process has other code or another configuration than this process."""
    replace(identity, version=__version__, code=code_digest(), config=_config_digest(config)).check(identity, who)


def _config_digest(config: RunConfig) -> str:
    return hashlib.sha256(json.dumps(fixed_keys(config), sort_keys=True).encode()).hexdigest()[:16]


def ledger_header(
    config: RunConfig, identity: Identity, task: Task[Any], core: bytes = b"", prepared: Mapping[str, Any] | None = None
) -> Header:
    """Return a new ledger's header. `core` is the run's core.safetensors, `prepared` is from `Worker.prepare`."""
    header: Header = {
        "format": FORMAT,
        "run_seed": config.seed,
        "identity": _recorded(identity),
        "labels": {"num_labels": task.num_labels, "id2label": task.id2label},
        "mathematics": fixed_keys(config),
    }
    if identity.settings:
        header["identity"]["settings"] = identity.settings
    if identity.adapter:
        header["identity"]["adapter"] = identity.adapter.partition(" ")[0]
    if prompting := getattr(task, "prompting", None):
        header["prompting"] = prompting
    if prompt := _few_shot_prompt(config, task):
        header["prompt"] = prompt
    if isinstance(config.task, RewardTask) and config.task.has_turns:
        header["tools"] = json.dumps(config.task.toolbox.schemas())
    if core:
        header["scale"] = hashlib.sha256(core).hexdigest()
    return cast(Header, {**(prepared or {}), **header})


def _few_shot_prompt(config: RunConfig, task: Task[Any]) -> str | None:
    """Return the prompt of label words, if it begins with examples from the training data."""
    if config.hides_data or not isinstance(config.task, LabelWordsTask):
        return None
    section = task.encoder.task
    return section.prompt if isinstance(section, LabelWordsTask) and section.prompt != config.task.prompt else None


def check_header(header: Header, identity: Identity, config: RunConfig, where: str) -> None:
    """Refuse to continue a ledger with another model, other data, or a configuration that changes the numbers."""
    old = header["mathematics"]
    new = fixed_keys(config)
    for key in sorted(old.keys() & new.keys()):
        if old[key] != new[key]:
            what = f"The run was made with {key} = {old[key]!r}, not {new[key]!r}; that would change what it computes."
            advice = f"resume with {key}={old[key]}, or start a new run"
            raise LedgerError(what, where=f"{where}, {key}", advice=advice)
    check_settings(header, identity.settings, where)
    if not check_adapter(header, identity.adapter, where):
        _log.warning(RESPELLED_ADAPTER)
    facts = dict(_recorded(identity))
    unchecked = {"version"} if header["identity"]["data"] else {"version", "data"}  # see `Header.former_data`
    _check_recorded(header, {field: facts[field] for field in sorted(facts.keys() - unchecked)}, where)


def _recorded(identity: Identity) -> RecordedIdentity:
    """Return what a ledger keeps. Another version of Zoray, or of a user's function, may continue the run."""
    return RecordedIdentity(
        version=identity.version,
        base=identity.base,
        layout=identity.layout,
        data=identity.data,
        proof=dict(identity.proof),
        objective=identity.objective.partition(SOURCE)[0],
    )


def check_settings(header: Header, settings: str, where: str) -> None:
    """Refuse a base model that computes other outputs with the same weights. A header may have no record."""
    if changes := changed_settings(header["identity"].get("settings", ""), settings):
        what = f"The ledger belongs to another base model. In this one's config.json, {'; '.join(changes)}."
        advice = "put the old values back, or start a new run; model=FOLDER or revision=COMMIT names other files"
        raise LedgerError(what, where=f"{where}, identity.settings", advice=advice)


def check_adapter(header: Header, digest: str, where: str) -> bool:
    """Refuse another adapter than the one that the run has continued. `digest` is from `identify_adapter`.

    Returns:
        Whether that proves its tensors. If not, the ledger knows only the digest of other files. The caller must
        then compare the digest of the base model, which covers them.
    """
    recorded = header["identity"].get("adapter", "")
    words = digest.split(" ")
    if recorded in words[:2]:
        return True
    if len(recorded) == _DIGITS_OF_FILES and words[2:] == [str(header["mathematics"].get("trainable.lora.lora_alpha"))]:
        return False
    what = "The run did not begin from this adapter: its weights or its scales differ."
    advice = "put the old files back, or start a new run; from_adapter=FOLDER names other files, as those in inputs/"
    raise LedgerError(what, where=f"{where}, identity.adapter", advice=advice)


def check_base(header: Header, replica: Replica, where: str) -> None:
    """Refuse to replay a ledger onto another base model, as far as the replica has one."""
    if replica.has_base:
        _check_recorded(header, {"base": base_as_recorded(header, replica)}, where)
    _check_recorded(header, {"layout": replica.layout.identity}, where)
    check_optimizer(header, replica, where)


def base_as_recorded(header: Header, replica: Replica) -> str:
    """Return the digest (hex) of a replica's model, as a ledger's header has it."""
    return f"{replica.base_digest(Trait.DIGEST_BY_INDEX in _traits_of(header)):016x}"


def _traits_of(header: Header) -> Sequence[str]:
    return cast(Sequence[str], header.get("mathematics", {}).get("inherited.traits", ()))


def check_optimizer(header: Header, replica: Replica, where: str) -> None:
    """Refuse an optimizer or a delay that would make other weights of the ledger's gradients."""
    if (delay := header.get("mathematics", {}).get("delay", 0)) != replica.delay:
        what = f"The run was made with delay = {delay}, not {replica.delay}."
        raise LedgerError(what, where=f"{where}, delay", advice="put the old value back into the run's config.yaml")
    if replica.optimizer.fingerprint not in (None, header.get("optimizer")):
        what = "The optimizer computes other steps here than it did when the run began."
        advice = "if it is your own, restore its code, and use only operations that zoray.exact allows"
        raise LedgerError(what, where=f"{where}, optimizer", advice=advice)


def _check_recorded(header: Header, facts: Mapping[str, Any], where: str) -> None:
    recorded = dict(header["identity"])
    for field, value in facts.items():
        if _differ(field, recorded[field], value):
            what = f"The ledger belongs to another {_WORDS[field]}: {recorded[field]}, not {value}."
            advice = "use the model and the data it was made with (see the run's config.yaml), or start a new run"
            if field == "base":
                advice += "; model=FOLDER or revision=COMMIT names other files"
                if Trait.LIBRARY_INITIALIZATION in _traits_of(header):
                    advice += (
                        ". Its new or quantized weights depend on the machine: try one of the kind that trained it"
                    )
                if "adapter" in recorded:
                    advice += "; the digest also covers the weights of from_adapter"
            raise LedgerError(what, where=f"{where}, identity.{field}", advice=advice)


def _differ(field: str, one: Any, other: Any) -> bool:
    if field == "proof":  # a replica takes `by_row` from the ledger (`Replica.adopt_self_check`)
        return {**one, "by_row": None} != {**other, "by_row": None}
    if field == "adapter":
        return bool(one.partition(" ")[0] != other.partition(" ")[0])
    return bool(one != other)
