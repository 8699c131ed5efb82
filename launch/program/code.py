"""Names the functions and classes that a program gives to a run, and writes them as the run's `task.functions_dir`."""

from __future__ import annotations

import hashlib
import pickle
import re
import shutil
import sys
import warnings
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any

from launch.program.pickling import Pickled, own_folder, pickle_objects, starts_run
from zoray.errors import ConfigError, shorten
from zoray.run_file.no_secrets import refuse_secrets_in_code
from zoray.schema.tasks import TASKS
from zoray.schema.tasks.base import TaskSection
from zoray.step.recipe import LOSS_CLASSES, OPTIMIZER_CLASSES
from zoray.system.deleting import Proof, remove_file
from zoray.user_code.copies import imported_files, imports_of
from zoray.user_code.functions import has_module
from zoray.user_code.pickles import STUB, Entry, file_name, read_stub, stub_path, write_stub
from zoray.user_code.restored import Original, is_plain
from zoray.user_code.second_import import repeated_calls

_CLASS_KEYS: dict[str, Mapping[str, type]] = {"optimizer": OPTIMIZER_CLASSES, "loss": LOSS_CLASSES, "task.kind": TASKS}
"""Keys whose class has a pickle of its own, because commands load it without the run's functions."""

_IDENTIFIER = re.compile(r"[A-Za-z_]\w*", re.ASCII)


class Code:
    """The functions and classes of one call.

    Attributes:
        keys: The key of each, by its `module:name`.
        objects: Those that have to be stored, by the same names.
    """

    def __init__(self) -> None:
        self.keys: dict[str, str] = {}
        self.objects: dict[str, Any] = {}

    def add(self, value: Any, key: str) -> str:
        """Return the name that a run file has for an object.

        What a module offers is named as in a run file, so that both runs have the same ledger.
        """
        module = str(getattr(value, "__module__", ""))
        name = str(getattr(value, "__name__", ""))
        is_offered = module != "__main__" and getattr(sys.modules.get(module), name, None) is value
        if is_offered and own_folder(module) is None and getattr(sys.modules[module], "__spec__", None):
            classes = _CLASS_KEYS.get(key, {})
            if entry := next((entry for entry in classes if classes[entry] is value), None):
                return entry
            self.keys[f"{module}:{name}"] = key
            return f"{module}:{name}"
        if not (is_offered and own_folder(module)):
            module = STUB
        if not _IDENTIFIER.fullmatch(name):
            name = key.rpartition(".")[2]
        names = (f"{module}:{name}" if number == 1 else f"{module}:{name}_{number}" for number in count(1))
        free = next(name for name in names if self.objects.get(name, value) is value)
        self.keys[free] = key
        self.objects[free] = value
        return free

    def write(self, parent: Path, named: Mapping[str, Path]) -> Path:
        """Copy the modules of the objects into a new folder of `parent`, and pickle the objects with their state.

        Return the folder, which is named after its content.

        Args:
            named: The run's other modules, each with its folder. They are copied, because a run has one such folder.

        Raises:
            ConfigError: An object cannot be pickled, or shares a module with stored code that it does not replace. Or
                the code has a secret that cannot be left to the environment.
        """
        groups = defaultdict[str, dict[str, Any]](dict)
        for name, value in self.objects.items():
            groups[self.keys[name] if self.keys[name] in _CLASS_KEYS else ""][name] = value
        pickles = [(objects, pickle_objects(objects, self.keys)) for objects in groups.values()]
        folder = parent / "code"
        folder.mkdir()
        own = {name: source for _, pickled in pickles for name in pickled.imports if (source := own_folder(name))}
        earlier = next((source for source in named.values() if read_stub(stub_path(source, STUB))), None)
        entries: dict[str, Entry] = {}
        if earlier:
            _copy_modules(own, folder)
            entries = self._keep(earlier, named, folder)
        else:
            _copy_modules({**own, **named}, folder)
        for variable in dict.fromkeys(variable for _, pickled in pickles for variable in pickled.left_out):
            what = f"{variable} cannot be pickled, so the run has it as the import of its module makes it."
            warnings.warn(f"{what} If this program has set or changed it, do that in the function.", stacklevel=1)
        if has_module(folder, STUB):
            what = f"The program has a module `{STUB}`, and the run needs that name for the objects that it stores."
            raise ConfigError(what, where=STUB, advice="rename the module")
        new: dict[str, Entry] = {}
        for objects, pickled in pickles:
            (folder / file_name(pickled.content)).write_bytes(pickled.content)
            new |= {name.removeprefix(f"{STUB}:"): _entry(pickled, value) for name, value in objects.items()}
        if own:
            originals = _originals(folder, [pickled for _, pickled in pickles])
            _warn_of_imports(folder, originals)
            content = pickle.dumps(originals)
            (folder / file_name(content)).write_bytes(content)
            for entry in new.values():
                entry["originals"] = file_name(content)
        write_stub(stub_path(folder, STUB), entries | new)
        refuse_secrets_in_code(
            [*folder.rglob("*.py"), *(folder / file_name(pickled.content) for _, pickled in pickles)]
        )
        digest = hashlib.sha256()
        for path in sorted(folder.rglob("*.py")):
            digest.update(bytes(path.relative_to(folder)) + path.read_bytes())
        return folder.replace(parent / f"code-{digest.hexdigest()[:16]}")

    def _keep(self, earlier: Path, named: Mapping[str, Path], folder: Path) -> dict[str, Entry]:
        """Add what a resumed run keeps of its stored code to a folder, and return the entries of those objects.

        Raises:
            ConfigError: They use a module that the folder has already. Their pickles would undo its correction.
        """
        stub = stub_path(earlier, STUB)
        replaced = {name.removeprefix(f"{STUB}:") for name in self.objects}
        kept = {name: entry for name, entry in read_stub(stub).items() if name not in replaced}
        stored = [module for module in named if module != STUB and read_stub(stub_path(earlier, module))]
        files = imported_files(earlier, [STUB, *stored] if kept else stored) if kept or stored else []
        if shared := [file.relative_to(earlier) for file in files if (folder / file.relative_to(earlier)).exists()]:
            what = f"The new code uses {shared[0]}, and so does stored code that the call does not replace."
            advice = f"Give these again too: {', '.join([*kept, *stored])}."
            raise ConfigError(what, where=next(iter(self.keys.values())), advice=advice)
        _copy_modules(named, folder)
        if read_stub(stub_path(folder, STUB)):
            remove_file(stub_path(folder, STUB), Proof.made(folder))
        return kept


def _copy_modules(modules: Mapping[str, Path], folder: Path) -> None:
    """Copy modules, each from its folder, with all of the program's own modules that they import."""
    pending = list(modules.items())
    seen = set(modules)
    while pending:
        module, source = pending.pop()
        for file in imported_files(source, [module]):
            target = folder / file.relative_to(source)
            if target.exists():
                continue
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, target)
            imports = imports_of(file, file.parent.relative_to(source).parts) if file.suffix == ".py" else ()
            names = sorted(set(imports) - seen)
            seen.update(names)
            pending += [(name, other) for name in names if not has_module(source, name) and (other := own_folder(name))]


def _originals(folder: Path, pickles: Sequence[Pickled]) -> dict[str, Original]:
    """Return the original of each copy that the pickles import, by the copy's relative path."""
    imported = imported_files(folder, [name for pickled in pickles for name in pickled.imports])
    originals = {}
    for path in sorted(copy.relative_to(folder) for copy in folder.rglob("*.py")):
        name = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
        module = sys.modules.get(name)
        if isinstance(module, ModuleType) and module.__file__ and own_folder(name) and folder / path in imported:
            originals[str(path)] = Original(
                file=str(Path(module.__file__).absolute()),
                starts_run=starts_run(module),
                early={key: value for pickled in pickles for key, value in pickled.early.get(name, {}).items()},
                entries=[_entry(pickled) for pickled in pickles if name in pickled.restores],
            )
    return originals


def _warn_of_imports(folder: Path, originals: Mapping[str, Original]) -> None:
    """Say what the run's processes will repeat, before the first of them starts."""
    for path, original in originals.items():
        source = (folder / path).read_bytes()
        if not (original["starts_run"] or is_plain(source)) and (calls := repeated_calls(source)):
            warnings.warn(
                f"Each process of the run imports {path} again, and calls {shorten(calls)}. Move what must happen "
                "only once into your script. The run names each statement that it skips or cuts short.",
                stacklevel=1,
            )


def _entry(pickled: Pickled, value: object = None) -> Entry:
    file = file_name(pickled.content)
    entry = Entry(file=file, python=pickled.python, versions=pickled.versions, imports=pickled.imports)
    if isinstance(value, type) and issubclass(value, TaskSection):
        entry["metric"] = (value.metric.name, value.metric.sign)
    return entry
