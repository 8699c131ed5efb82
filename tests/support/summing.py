"""Messages of AdamW's passes, and the committer that adds them."""

from dataclasses import replace

import numpy as np

from tests.support.numpy_rounding import NumpyRounding
from zoray.step.codecs.rounding import rotations
from zoray.step.optimizers.adamw import AdamW
from zoray.step.recipe import plain_recipe
from zoray.step.records import EncodedGradient, PassResult, Step
from zoray.step.step import Committer

BLOCKS = 12
STEP = Step(0, 0.01)


def committer(passes, bits=2, blocks=BLOCKS, **of_codec):
    recipe = plain_recipe(AdamW(bits), passes, 0).for_ledger({"sketches": [[blocks, 128, 1.0]]})
    return Committer(replace(recipe, codec=replace(recipe.codec, **of_codec)))


def message(gradient, targets, bits=2):
    rounded = NumpyRounding(bits).encode(gradient.astype(np.float32).reshape(-1, 128), rotations(0, 0)[0])
    return PassResult((), 0.0, 1.0, sketches=EncodedGradient(targets, *rounded), gradient_rms=1.0)


def messages(count, bits=2, decades=1.0, seed=0):
    """Return passes with unequal targets, whose blocks differ in size from pass to pass."""
    rng = np.random.default_rng(seed)
    sizes = 10 ** rng.uniform(-decades, decades, (count, BLOCKS, 1))
    return [message(size * rng.standard_normal((BLOCKS, 128)), int(rng.integers(1, 999)), bits) for size in sizes]
