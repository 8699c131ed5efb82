"""Every public name as data: constants, functions, classes, their members and their parameters.

A module is public unless its path has an underscore or `compat` in it. Earlier releases have their own records.

`python -m tests.compatibility.names` prints it as the names.json of a new release.
"""

import ast
import dataclasses
import inspect
import json
from contextlib import suppress
from functools import reduce
from importlib import import_module
from inspect import Parameter
from pathlib import Path

import pydantic

import zoray

KEYWORD_ALIASES = {
    "ReplicaActor.load": {"meeting": "rendezvous"},
    "ReplicaActor.handshake": {"core_file": "trainable_file"},
}
"""Old keywords that are parameters of their own, because Ray checks a remote call against the signature."""


def record():
    """Return for each module its names, as in `LIMIT`, `Class.field` and `Class.method(self, a, b=..., *, c)`."""
    root = Path(zoray.__file__).parents[1]
    modules = {}
    for package in ("actors", "launch", "zoray"):
        for path in sorted((root / package).rglob("*.py")):
            name = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
            if "._" not in name and not {"compat", "examples"} & set(name.split(".")):
                module = import_module(name)
                names = {*_defined(ast.parse(path.read_text()).body), *_exported(module)}
                modules[name] = [_describe(module, dotted) for dotted in sorted(names)]
    return modules


def broken(recorded):
    """Yield a line for each recorded name that is gone, or that cannot be called as it could."""
    for module, entries in recorded.items():
        for entry in entries:
            name, _, parameters = entry.removesuffix(")").partition("(")
            try:
                value = _find(import_module(module), name)
                if entry.endswith(")"):
                    _check_any_form(parameters, value)
            except (ImportError, AttributeError, TypeError) as error:
                yield f"{module}:{entry}: {error}"


def _exported(module):
    """Yield the names of `__all__`, and the members of its classes and modules, whose own modules may be private."""
    for name in vars(module).get("__all__", ()):
        yield name
        value = getattr(module, name)
        for owner in getattr(value, "__mro__", [value] if inspect.ismodule(value) else []):
            if getattr(owner, "__module__", owner.__name__).startswith("zoray._core"):
                tree = ast.parse(inspect.getsource(owner))
                definition = tree if inspect.ismodule(owner) else tree.body[0]
                yield from (f"{name}.{member}" for member in _defined(definition.body))


def _defined(statements):
    for node in statements:
        if isinstance(node, ast.For):
            continue
        targets = getattr(node, "targets", [getattr(node, "target", node)])
        for target in [part for whole in targets for part in getattr(whole, "elts", [whole])]:
            name = getattr(target, "name", getattr(target, "id", "_"))
            if not name.startswith("_"):
                yield name
                if isinstance(node, ast.ClassDef):
                    yield from (f"{name}.{member}" for member in _defined(node.body))


def _find(module, dotted):
    """Return the value of a name, or None for a field that only instances have."""
    *path, name = dotted.split(".")
    owner = reduce(getattr, path, module)
    is_field = any(name in inspect.get_annotations(base) for base in getattr(owner, "__mro__", ()))
    return getattr(owner, name, None) if is_field else getattr(owner, name)


def _describe(module, name):
    value = _find(module, name)
    if inspect.isclass(value) and not issubclass(value, pydantic.BaseModel):
        has_parameters = dataclasses.is_dataclass(value) or vars(value).keys() & {"__init__", "_fields"}
    else:
        has_parameters = inspect.isfunction(value) or inspect.ismethod(value) or hasattr(value, "cache_info")
    if not has_parameters or getattr(value, "_is_protocol", False):
        return name
    if inspect.isfunction(value):
        value = getattr(value, "_forms", [value])[-1]
    bare = [
        parameter.replace(annotation=Parameter.empty, default=parameter.empty if _is_required(parameter) else ...)
        for parameter in inspect.signature(value).parameters.values()
    ]
    return name + str(inspect.Signature(bare)).replace("Ellipsis", "...")


def _is_required(parameter):
    return parameter.default is Parameter.empty


def _check_any_form(parameters, value):
    """Look behind the wrappers of `zoray.compat`, whose own signatures take anything."""
    function = value.__init__ if inspect.isclass(value) else value
    *earlier, current = getattr(function, "_forms", [value])
    if inspect.isclass(value) and current is not value:
        parameters = f"self, {parameters}"
    for form in earlier:
        with suppress(TypeError):
            return _check_calls(parameters, form, {})
    aliases = KEYWORD_ALIASES.get(getattr(function, "__qualname__", ""), {})
    aliases = {old: new for old, new in aliases.items() if new not in parameters}
    return _check_calls(parameters, current, getattr(function, "_renamed", aliases))


def _check_calls(parameters, value, renamed):
    """Raise TypeError unless the shortest and the longest old call fit, by position and by keyword alike."""
    old = inspect.signature(eval(f"lambda {parameters}: None")).parameters.values()
    old = [parameter for parameter in old if parameter.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)]
    for given in (old, list(filter(_is_required, old))):
        by_position = _bind(value, renamed, given, Parameter.POSITIONAL_OR_KEYWORD)
        by_keyword = _bind(value, renamed, given, Parameter.POSITIONAL_ONLY)
        if by_position != by_keyword:
            raise TypeError(f"the arguments have moved: {by_position}")


def _bind(value, renamed, given, last_positional_kind):
    """Return which of today's parameters gets which old argument."""
    positional = [parameter.name for parameter in given if parameter.kind <= last_positional_kind]
    keywords = {renamed.get(parameter.name, parameter.name): parameter.name for parameter in given[len(positional) :]}
    return inspect.signature(value).bind(*positional, **keywords).arguments


if __name__ == "__main__":
    print(json.dumps(record(), indent=1))
