"""Zoray's public interface as data: commands, flags, configuration keys, metrics and Python names.

`python -m tests.compatibility.interface` prints it as the api.json of a new release.
"""

import inspect
import json
import re
import typing

import pydantic
import typer

import zoray
import zoray.rewards
from actors.metrics.exporter import Exporter
from launch.cli import app
from zoray.schema import RunConfig


def interface():
    """The interface of the Zoray that this Python imports."""

    def command(found):
        options = [each for each in found.params if each.param_type_name == "option"]
        return {
            "arguments": [each.name for each in found.params if each not in options],
            "flags": sorted(flag for each in options for flag in (*each.opts, *each.secondary_opts)),
        }

    def sections(annotation):
        if inspect.isclass(annotation) and issubclass(annotation, pydantic.BaseModel):
            yield annotation
        for each in typing.get_args(annotation):
            yield from sections(each)

    def keys(section, prefix=""):
        kind = section.model_fields.get("kind") if prefix == "task." else None
        suffix = f" (kind: {typing.get_args(kind.annotation)[0]})" if kind else ""
        for name, field in section.model_fields.items():
            yield prefix + name + suffix
            for inner in sections(field.annotation):
                yield from keys(inner, f"{prefix}{name}.")

    def signature(value):
        try:
            found = inspect.signature(value)
        except (TypeError, ValueError):
            return {}
        parameters = [[each.name, each.kind.name, each.default is each.empty] for each in found.parameters.values()]
        return {
            "signature": re.sub(r" at 0x\w+", "", str(found)).replace("'", ""),
            "parameters": [
                f"{name} {kind.lower()} {'required' if must else 'optional'}" for name, kind, must in parameters
            ],
        }

    names = {}
    for name in zoray.__all__:
        value = getattr(zoray, name)
        names[f"zoray.{name}"] = signature(value)
        if inspect.isclass(value):
            for owner in reversed([each for each in value.__mro__ if each.__module__.startswith("zoray")]):
                for member in (each for each in vars(owner) if each[0] != "_"):
                    names[f"zoray.{name}.{member}"] = signature(getattr(value, member))
    for name, value in vars(zoray.rewards).items():
        if name[0] != "_" and (name.isupper() or getattr(value, "__module__", "") == "zoray.rewards"):
            names[f"zoray.rewards.{name}"] = signature(value)
    group = typer.main.get_command(app)
    return {
        "version": zoray.__version__,
        "cli": {"zoray": command(group)} | {f"zoray {verb}": command(each) for verb, each in group.commands.items()},
        "config": sorted(set(keys(RunConfig))),
        "metrics": {
            each.name + "_total" * (each.type == "counter"): each.type
            for each in sorted(Exporter("run", "model", 1).registry.collect(), key=lambda each: each.name)
        },
        "python": names,
    }


def gone(old, new):
    """What users of the old interface would miss in the new one. Additions do not count."""
    for verb, was in old["cli"].items():
        if (now := new["cli"].get(verb)) is None:
            yield f"command {verb}"
            continue
        yield from (f"flag {verb} {flag}" for flag in was["flags"] if flag not in now["flags"])
        yield from (f"argument {verb} {name}" for name in was["arguments"][len(now["arguments"]) :])
    yield from (f"key {key}" for key in old["config"] if key not in new["config"])
    yield from (f"metric {name} ({kind})" for name, kind in old["metrics"].items() if new["metrics"].get(name) != kind)
    for name, was in old["python"].items():
        if name not in new["python"]:
            yield f"name {name}"
            continue
        before, after = (
            {text.split()[0]: (place, *text.split()[1:]) for place, text in enumerate(each.get("parameters", []))}
            for each in (was, new["python"][name])
        )
        for parameter, (place, kind, need) in before.items():
            if parameter not in after:
                yield f"parameter {name}({parameter})"
            elif kind.startswith("positional") and after[parameter][:2] != (place, kind):
                yield f"place of {name}({parameter})"
            elif (need, after[parameter][2]) == ("optional", "required"):
                yield f"default of {name}({parameter})"
        for parameter, (_, kind, need) in after.items():
            if parameter not in before and need == "required" and not kind.startswith("var"):
                yield f"call of {name} without {parameter}"


if __name__ == "__main__":
    print(json.dumps(interface(), indent=1, ensure_ascii=False))
