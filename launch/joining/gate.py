"""The one gate for all that a run's config.yaml can make a guest open. It looks at the keys, and opens nothing.

Every key that can hold a text has a role here, and a test fails for one that has none. The files of a model can name
further files: `zoray.model.weights.confined` looks at those, on the machine that loads them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from actors.transport.records import printable
from launch.joining.code import COMMIT, FUNCTION, REVISIONS, named_functions
from zoray.errors import RunError
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import INPUTS
from zoray.run_file.yaml12 import Document, Keys
from zoray.schema.tasks.chat import is_jinja
from zoray.system.files import is_uri, shown


class Role(Enum):
    """What a key's text is to a guest.

    Attributes:
        MODEL: A model or an adapter. A site takes one of the hub, or an upload of the run.
        REVISION: A model's revision, which is also a path in the hub's cache.
        FILE: A file that replicas read. A site takes only an upload of the run.
        CODE_FOLDER: The folder of the run's modules. As FILE, if the run names any code.
        PLACE: Data, a key or snapshots. A site has its own in their place.
        CODE: A key that can name code, which runs only if it is trusted. Any other text of `task.reward` is a MODEL.
        TEMPLATE: A text that would be taken for the name of a file, unless it is a template.
        TRACKERS: Services that a guest logs to if it leads. A site uses none.
        LEAD: A fact of the lead's machines, which is dropped.
        TEXT: A text that is never opened or imported.
    """

    MODEL = auto()
    REVISION = auto()
    FILE = auto()
    CODE_FOLDER = auto()
    PLACE = auto()
    CODE = auto()
    TEMPLATE = auto()
    TRACKERS = auto()
    LEAD = auto()
    TEXT = auto()


_NAMES = {
    Role.MODEL: "model teacher from_adapter",
    Role.REVISION: "revision teacher_revision from_adapter_revision",
    Role.FILE: "trainable.subspace.file trainable.core.file",
    Role.CODE_FOLDER: "task.functions_dir",
    Role.PLACE: "task.train task.prompts task.eval sites.*.train sites.*.eval privacy.key snapshot_dir",
    Role.CODE: (
        "objective optimizer loss trust_remote_code task.kind task.reward task.judge task.tools task.environment "
        "task.engine_args task.metrics"
    ),
    Role.TEMPLATE: "task.chat_template",
    Role.TRACKERS: "report_to",
    Role.LEAD: "memory memory.nvme_path replicas metrics_port coordinator_node accelerator_type site output_dir",
    Role.TEXT: (
        "method run_name from_run trainable trainable_tokens trainable.lora.target_modules privacy.unit "
        "task.template task.prompt task.other_forms task.response_template task.chat_template_kwargs task.stop "
        "task.choices task.choice_text task.answer task.text_column task.text_pair_column task.label_column "
        "task.labels task.label_words task.label_separator inherited.traits inherited.noise_keys"
    ),
}

ROLES: dict[Keys, Role] = {tuple(name.split(".")): role for role, names in _NAMES.items() for name in names.split()}
"""The role of each key. `*` stands for any name."""

_OPENED = (Role.MODEL, Role.FILE, Role.CODE_FOLDER, Role.PLACE)

_STORE = re.compile(r"(s3a?|gs|gcs)://")
"""Beginning of the addresses that a guest opens. Other protocols of fsspec read local files, or run code."""

_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")

_OTHER_NAMES = {"core": "subspace", "prompts": "train"}


@dataclass(frozen=True)
class Gate:
    """What one guest lets one run name.

    Attributes:
        own: The keys that the guest's user has given. The run's values of these are never opened.
    """

    folder: RunFolder
    is_site: bool
    own: Collection[Keys]

    def admit(self, document: Document) -> None:
        """Check the unchecked keys of a run, and drop those that describe the lead's machines.

        Raises:
            RunError: The run names what this guest does not open.
        """
        keys = document.data
        if not isinstance(keys.get("task"), dict) or any("." in name for name in keys):
            raise _not_as_written(document, ())
        for pattern, role in ROLES.items():
            for key, section in list(_sections(keys, pattern)):
                if role is Role.LEAD:
                    del section[key[-1]]
                elif role not in (Role.TEXT, Role.TRACKERS):
                    self._check(document, key, role, section[key[-1]])
                if role is not Role.TEXT:
                    document.forget(key)  # or loading would put the run's spelling in place of the guest's value
        keys["output_dir"] = self.folder.output_dir

    def _check(self, document: Document, key: Keys, role: Role, value: object) -> None:
        if role in _OPENED and self._is_own(key):
            return
        for text in value if isinstance(value, list) else [value]:
            if text is None or isinstance(text, bool):
                continue
            if not isinstance(text, str) or not _is_well_formed(role, text):
                raise _not_as_written(document, key)
            if role in _OPENED:
                self._check_address(document, key, role, text)
            elif key == ("task", "reward") and not FUNCTION.fullmatch(text):
                self._check(document, key, Role.MODEL, text)

    def _check_address(self, document: Document, key: Keys, role: Role, path: str) -> None:
        keys = document.data
        if "::" in path or (is_uri(path) and not _STORE.match(path)):
            raise _refusal(document, key, path, "a guest opens no addresses but plain ones of s3:// and gs://")
        if not self.is_site or role is Role.PLACE or self._is_upload(path):
            return
        if role is Role.CODE_FOLDER:
            # A run in a bucket has uploaded its modules if it has any. Otherwise this is the folder of its run file.
            if not named_functions(keys) or (self.folder.store.is_remote and not is_uri(path)):
                keys["task"]["functions_dir"] = None
                return
        elif role is Role.MODEL and _HUB_NAME.fullmatch(path) and not os.path.lexists(path):
            if key[0] in REVISIONS and COMMIT.fullmatch(str(keys.get(REVISIONS[key[0]]))):
                return
            raise _refusal(document, key, path, "no commit of it, so its files could change once they are checked")
        raise _refusal(document, key, path, "a site opens only models of the hub and the run's own uploads")

    def _is_own(self, key: Keys) -> bool:
        return any(_usual(key)[: len(given)] == _usual(given) for given in self.own)

    def _is_upload(self, path: str) -> bool:
        """Return whether every guest may read a path. A site's credentials may reach other buckets too."""
        if self.folder.store.is_remote:
            places = (f"{self.folder.output_dir}/.inputs/", self.folder.store.locate(f"{INPUTS}/"))
            return path.startswith(places) and ".." not in path.split("/")
        # Whoever writes the run can put links into it.
        inputs = os.path.join(os.path.realpath(self.folder.output_dir), self.folder.name, INPUTS, "")
        if not os.path.isabs(path) or not os.path.realpath(path).startswith(inputs):
            return False
        below = (os.path.join(parent, name) for parent, folders, files in os.walk(path) for name in folders + files)
        return not any(map(os.path.islink, below))


def is_plain(name: str) -> bool:
    """Return whether a top-level key holds only numbers, flags and choices, and is the same on all machines."""
    return all(key[0] != name for key in ROLES)


def _sections(section: object, pattern: Keys, above: Keys = ()) -> Iterator[tuple[Keys, dict[str, Any]]]:
    """Yield each key that fits a pattern, with the section that has it."""
    if not isinstance(section, dict):
        return
    for name in section:
        if pattern[0] not in ("*", name):
            continue
        if len(pattern) == 1:
            yield (*above, name), section
        else:
            yield from _sections(section[name], pattern[1:], (*above, name))


def _usual(key: Keys) -> Keys:
    return tuple(_OTHER_NAMES.get(name, name) for name in key)


def _is_well_formed(role: Role, text: str) -> bool:
    if role is Role.TEMPLATE:
        return is_jinja(text)
    if role is Role.REVISION:
        return not os.path.isabs(text) and ".." not in text
    if role is Role.CODE:  # no loader may find a name where `named_functions` sees none
        return not FUNCTION.fullmatch(text.strip()) or text == text.strip()
    return "\0" not in text


def _not_as_written(document: Document, key: Keys) -> RunError:
    advice = "whoever leads the run must restore it"
    return RunError("The run's config.yaml is not as Zoray writes it.", where=document.where(key), advice=advice)


def _refusal(document: Document, key: Keys, path: str, rule: str) -> RunError:
    name = printable(".".join(key))
    advice = f"if this machine may open it, name it yourself: {name}=PATH"
    what = f"The run names {printable(shown(path))} in {name}, and {rule}."
    return RunError(what, where=document.where(key), advice=advice)
