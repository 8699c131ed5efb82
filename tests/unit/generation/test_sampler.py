"""A GPU draws with sums of integers, which do not depend on the order of its additions."""

import math

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from zoray.generation.sampler import Draws, draw


def drawn(logits, numbers, top_p=None):
    numbers = torch.tensor(numbers, dtype=torch.float64, device=logits.device)[:, None]
    ones = torch.ones(numbers.shape, device=logits.device)
    return draw(logits, Draws(numbers, ones, top_p and top_p * ones))


@pytest.fixture
def as_on_a_gpu(monkeypatch):
    monkeypatch.setattr(torch.Tensor, "is_cpu", False)


def test_a_gpu_samples_with_sums_of_integers():
    summed = []

    class Sums(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if "cumsum" in function.__name__:
                summed.append(args[0].dtype)
            return function(*args, **(kwargs or {}))

    with Sums():
        drawn(torch.zeros(2, 50, device="meta"), [0.1, 0.2], top_p=0.5)
        drawn(torch.zeros(2, 50), [0.1, 0.2])
    assert summed == [torch.int64, torch.int64, torch.float32]


def test_sums_of_integers_find_the_token_that_exact_arithmetic_finds(request):
    rng = np.random.default_rng(0)
    logits = torch.from_numpy(rng.normal(0, 3, (2, 20_000))).float()
    rows = [0, 1] * 100
    uniform = rng.random(len(rows)).tolist()
    sums = logits.softmax(1).double().numpy().cumsum(1)
    exact = torch.tensor([sums[row].searchsorted(u * sums[row, -1]) for row, u in zip(rows, uniform, strict=True)])
    assert (drawn(logits[rows], uniform).tokens == exact).float().mean() > 0.97
    request.getfixturevalue("as_on_a_gpu")
    assert torch.equal(drawn(logits[rows], uniform).tokens, exact)


def test_sums_of_integers_find_no_impossible_token(as_on_a_gpu):
    logits = torch.tensor([[0.0, 0.5, 0.0, 0.5, 0.0], [math.nan] * 5]).log()
    tokens, logprobs = drawn(logits[[0, 0, 0, 1]], [0.0, 0.5, 1 - 2**-53, 0.3])
    assert tokens.tolist() == [1, 3, 3, 4] and logprobs.isnan().tolist() == [False, False, False, True]
