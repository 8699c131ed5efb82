"""Imitates a release of transformers that has renamed a private function, and itself goes on working."""

import builtins
from contextlib import contextmanager

import pytest
from transformers import PreTrainedModel, modeling_utils

from zoray.system.borrowed import warn_of_missing


@contextmanager
def renamed(name):
    """Take a function from `modeling_utils`, or a method from `PreTrainedModel`. Only their own code still finds it."""
    warn_of_missing.cache_clear()
    with pytest.MonkeyPatch.context() as patch:
        if hasattr(modeling_utils, name):
            patch.setattr(builtins, name, getattr(modeling_utils, name), raising=False)
            patch.delattr(modeling_utils, name)
        else:
            method = getattr(PreTrainedModel, name)
            look_up = PreTrainedModel.__getattr__

            def of_instance(model, asked):
                return method.__get__(model) if asked == name else look_up(model, asked)

            patch.delattr(PreTrainedModel, name)
            patch.setattr(PreTrainedModel, "__getattr__", of_instance, raising=False)
        yield
