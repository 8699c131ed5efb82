"""The one place that chooses between today's code and the frozen code of `rules_1` to `rules_5`.

A run keeps the `data_rules` and `model_rules` that it began with. Today's code implements the newest rules alone, and
marks what an older run needs in another form. That form is imported on first use. Where the difference is a single
condition, the code asks for a `Rule` by its name. No other module compares versions.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from enum import Enum
from pkgutil import resolve_name
from typing import Any, TypeVar, cast

_Function = TypeVar("_Function", bound=Callable[..., Any])

ANY_RULES = sys.maxsize
"""The rules of a call that runs today's code in every run. A change to that code must give it the run's own rules."""


class Rule(Enum):
    """What runs do from some version on: the key of that version, its first value, and the rule."""

    ONE_BOS = "data_rules", 2, "A prompt that begins with the BOS token gets no second one."
    RECORDED_CHATS = "data_rules", 3, "The header has `prompting` if any row was a chat."
    SHARED_CHOICE_PROMPT = "data_rules", 3, "A row's choices continue one prompt."
    UNSTRIPPED_COMPLETIONS = "data_rules", 3, "A reward gets a completion with the white space around it."
    FRAMED_TEXTS = "data_rules", 4, "Special tokens that a text or a prompt already has are recognized."
    VERBATIM_PREFERENCES = "data_rules", 4, "The prompt and the choices of TRL's pairs are joined as they are."
    WHOLE_PRIVATE_ROWS = "data_rules", 4, "A private run takes a long text file as one row."
    PROMPT_ONCE = "data_rules", 5, "Choices that all repeat their prompt have it only once."
    SEVERAL_FORMS = "data_rules", 6, "Rows are looked at by the run's own rules, for several forms or labels."
    CHECKED_VOCABULARY = "data_rules", 6, "A reward model without a vocabulary is refused."
    TODAYS_DEFAULTS = "data_rules", 6, "Unwritten keys get the defaults of release 0.6.0 and later."
    TODAYS_PROBE = "data_rules", 6, "A linear probe combines with everything that the manual lists."
    PROMPTS_TOGETHER = "data_rules", 7, "`task.eval_share` puts the rows with one prompt on one side."
    ONE_CLASS_ORDER = "data_rules", 7, "Classes are sorted whatever their letter case and Unicode form."
    PASS_BY_TOKENS = "data_rules", 7, "On GPUs, a default pass of long examples has fewer of them."
    NAMED_HEAD = "model_rules", 2, "`trainable: head` is a linear probe, and no pattern of names."
    REPLACED_HEAD = "model_rules", 2, "A checkpoint's head for other classes is replaced."
    QUANTIZED_IN_DTYPE = "model_rules", 4, "Quantized layers compute in the run's `dtype`."
    RECORDED_TOOLS = "model_rules", 6, "The header has the schemas of the tools."
    FAST_BASE_DIGEST = "model_rules", 6, "The base model's digest hashes rows and columns, and not each index."
    HEAD_START = "model_rules", 7, "A new classification head starts from a linear probe, or at zero."

    @property
    def version_before(self) -> int:
        """Return the last version that does not follow the rule."""
        return int(self.value[1]) - 1

    def holds_in(self, run: Any) -> bool:
        """Return whether a run follows the rule.

        Args:
            run: Its configuration, its keys as a mapping, or its version. Keys that name none are those of a new run.
        """
        key, first, _ = self.value
        version = run.get(key) if isinstance(run, Mapping) else getattr(run, key, run)
        return version not in range(1, first)


def rules_bound_to_key(data_rules: int, looks_ahead: bool) -> int:
    """Return the `data_rules` that a privacy key is bound to. 5 and 6 differ only for several forms or labels.

    7 is 6 to a private run, which lists its classes and holds out no share.
    """
    return (6 if looks_ahead else 5) if data_rules in (6, 7) else data_rules


def rules_of_noise(model_rules: int) -> int:
    """Return the `model_rules` that choose a private step's noise. What 4 to 7 change, the weights' digests tell."""
    return 3 if model_rules in (4, 5, 6, 7) else model_rules


def versioned(
    by: str,
    rules_1: str | None = None,
    rules_2: str | None = None,
    rules_3: str | None = None,
    rules_4: str | None = None,
    rules_5: str | None = None,
) -> Callable[[_Function], _Function]:
    """Return a decorator that sends the calls of older runs to a frozen function with the same parameters.

    Args:
        by: The parameter that holds the version, or its attribute, as in `config.model_rules` or `self.rules`.
        rules_1: The frozen function, as `module:function` within `zoray.compat.rules_1`.
        rules_2: One within `zoray.compat.rules_2`. It also serves older versions that have none of their own.
        rules_3: One within `zoray.compat.rules_3`, likewise.
        rules_4: One within `zoray.compat.rules_4`, likewise.
        rules_5: One within `zoray.compat.rules_5`, likewise.
    """
    parameter, _, attribute = by.partition(".")
    frozen: dict[int, str] = {}
    for last, function in ((5, rules_5), (4, rules_4), (3, rules_3), (2, rules_2), (1, rules_1)):
        if function:
            frozen |= dict.fromkeys(range(1, last + 1), f"rules_{last}.{function}")

    def decorate(current: _Function) -> _Function:
        position = list(inspect.signature(current).parameters).index(parameter)

        @functools.wraps(current)
        def call(*arguments: Any, **keywords: Any) -> Any:
            given = arguments[position] if position < len(arguments) else keywords.get(parameter)
            version = getattr(given, attribute, None) if attribute else given
            name = frozen.get(version) if isinstance(version, int) else None
            return (frozen_part(name) if name else current)(*arguments, **keywords)

        return cast(_Function, call)

    return decorate


def follow_rules(instance: object, version: int) -> None:
    """Give a new object of an older run the frozen methods of its class. Those of a user's subclass still win."""
    if version == 1:
        instance.__class__ = frozen_part("rules_1._encoders:frozen_class")(type(instance))


@functools.cache
def frozen_part(name: str) -> Any:
    """Return `module:name` of `zoray.compat`. Besides old rules, that has a few features which get no more work."""
    return resolve_name(f"zoray.compat.{name}")
