"""The GPU kernels of updates without a GPU: in Triton's interpreter, and as the compiler's output for two GPUs."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch

from tests.support.paths import ROOT
from zoray.ledger.commits import MAX_SKETCH, Commit, SketchUpdate, float32, make_commit
from zoray.spsa.directions import Directions, make_layout
from zoray.spsa.update.apply import has_kernel
from zoray.spsa.update.reference import Shard, Terms, apply_with_torch
from zoray.spsa.update.sketched import SketchedCommits

CPU = torch.device("cpu")
DTYPES = (torch.float32, torch.bfloat16, torch.float16)
SHAPES = {"a": (70, 67), "b": (70, 67), "c": (9, 128), "d": (5, 3, 7), "e": (150,), "f": (1,), "g": ()}
RANKS = ((33, 5), (33, 5), (9, 40), (3, 4), (1, 150), (1, 1), (0, 0))
"""Two matrices that share a launch, identities on either side, and a parameter without a sketch."""


def run_in_new_process(function: Callable[[], None], interpreted: bool) -> None:
    """Triton reads TRITON_INTERPRET when it is imported."""
    pytest.importorskip("triton", reason="Triton is not installed: it comes with torch for GPUs")
    code = f"import {__name__} as module; module.{function.__name__}()"
    environment = {**os.environ, "TRITON_INTERPRET": str(int(interpreted))}
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def commit_of(step: int, draw: random.Random, directions: int = 0, ranks: Any = None) -> Commit:
    """A commit with random coefficients, many of them at the limit."""

    def coefficients(count: int) -> list[int]:
        return [draw.choice((-127, draw.randint(-127, 127), 127)) or 1 for _ in range(count)]

    eta, decay = map(float32, draw.choice(((1e-5, 1.0), (1e-3, 0.999), (10.0, 1.0), (0.0, 0.999))))
    sketches = None
    if ranks:
        entries = bytes(value % 256 for value in coefficients(sum(left * right for left, right in ranks)))
        sketches = SketchUpdate(ranks, tuple(eta * 2**index for index in range(len(ranks))), entries)
    return make_commit(step, eta, decay, 1.0, coefficients(directions), bytes(32), sketches=sketches)


def compare(shapes: dict[str, Any], dtype: torch.dtype, commits: list[Commit], draw: random.Random | None) -> None:
    """Apply commits with a kernel and with torch, to random parts of tensors if there is a `draw`."""
    from zoray.spsa.update.gpu import SketchesOnGpu, TermsOnGpu

    generator = torch.Generator().manual_seed(0)
    tensors = {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in shapes.items()}
    for index, value in enumerate((0.0, -0.0, torch.finfo(dtype).max, torch.inf, torch.finfo(dtype).tiny / 4)):
        tensors["a"].view(-1)[index::9] = value
    directions = Directions(make_layout(tensors), 3)
    specs = directions.layout.specs
    if commits[0].sketches:
        sketched = SketchedCommits(directions, commits)
        on_gpu, on_cpu = SketchesOnGpu(sketched, CPU), sketched.apply
        specs = tuple(filter(sketched.covers, specs))
    else:
        terms = Terms(directions, commits)
        on_gpu, on_cpu = TermsOnGpu(terms, CPU), partial(apply_with_torch, terms)
    actual, expected = list[Shard](), list[Shard]()
    for spec in specs:
        whole = draw is None or draw.random() < 0.5
        start, stop = (0, spec.numel) if whole else sorted(draw.choices(range(spec.numel + 1), k=2))
        values = tensors[spec.name].view(-1)[start:stop]  # which begins at any address
        actual.append(Shard(spec, values, start))
        expected.append(Shard(spec, values.clone(), start))
    on_gpu.apply(actual)
    for mine, theirs in zip(actual, expected, strict=True):
        on_cpu(theirs)
        same = torch.equal(mine.values.view(torch.uint8), theirs.values.view(torch.uint8))
        assert same, (dtype, mine.spec.name, mine.start, mine.stop)


def compare_in_the_interpreter() -> None:
    from zoray.spsa.update.gpu import gives_the_same_bits

    draw = random.Random(3)
    for dtype, counts in zip(DTYPES, ((1, 1), (40, 7), (1, 1)), strict=True):
        compare(SHAPES, dtype, [commit_of(step, draw, count) for step, count in enumerate(counts)], draw)
        compare(SHAPES, dtype, [commit_of(step, draw, ranks=RANKS) for step in range(2)], draw)
    compare(SHAPES, torch.bfloat16, [commit_of(0, draw, ranks=RANKS)], None)
    # Sums beyond the integers of int16 and float16, in int8 as on an H100 and in float16 as on a T4.
    many = make_commit(0, float32(1e-3), 1.0, 1.0, [127] * 2048, bytes(32))
    for int8 in (True, False):
        with patch("zoray.spsa.update.gpu.has_int8_dot", return_value=int8):
            compare({"a": (64, 64)}, torch.float32, [many], None)
            compare({"a": (9, 70)}, torch.float16, [commit_of(0, draw, 40), commit_of(1, draw, 3)], draw)
    largest = SketchUpdate(((1024, 32),), (float32(1e-3),), b"\x7f" * MAX_SKETCH)
    commit = make_commit(0, 0.0, 1.0, 1.0, (), bytes(32), sketches=largest)
    with patch("zoray.spsa.directions._random_bytes", lambda *call: torch.zeros(8 * call[-1]).byte().numpy()):
        compare({"a": (1088, 40)}, torch.float32, [commit], random.Random(10))  # all signs are +1: the largest sums
    assert gives_the_same_bits(CPU, torch.bfloat16) and gives_the_same_bits(CPU, torch.bfloat16, sketched=True)


@pytest.mark.slow
def test_the_kernels_give_the_bits_of_the_cpu() -> None:
    run_in_new_process(compare_in_the_interpreter, interpreted=True)


def compiled_for(capability: int, commit: Commit) -> Any:
    """The kernel that would apply a commit to bfloat16 weights on a GPU."""
    from triton.backends.compiler import GPUTarget
    from triton.runtime import driver

    from zoray.spsa.update import gpu

    class Driver:
        get_current_device = staticmethod(lambda: capability)  # Triton keeps a target for each device
        get_current_stream = staticmethod(lambda device: 0)
        get_current_target = staticmethod(lambda: GPUTarget("cuda", capability, 32))

    driver.set_active(Driver())
    weight = torch.zeros(64, 128, dtype=torch.bfloat16)
    directions = Directions(make_layout({"weight": weight}), 0)
    with patch("torch.cuda.get_device_capability", return_value=divmod(capability, 10)):
        int8 = gpu.has_int8_dot(torch.device("cuda"))
    with patch.object(gpu, "has_int8_dot", return_value=int8):
        if commit.sketches:
            on_gpu = gpu.SketchesOnGpu(SketchedCommits(directions, [commit]), CPU)
        else:
            on_gpu = gpu.TermsOnGpu(Terms(directions, [commit]), CPU)
    kernel, compiled = on_gpu._kernel, []

    class CompileOnly:
        def __getitem__(self, grid: tuple[int, int]) -> Callable[..., None]:
            return lambda **arguments: compiled.append(kernel.warmup(grid=grid, **arguments))

    on_gpu._kernel = CompileOnly()
    on_gpu.apply([Shard(directions.layout.specs[0], weight.view(-1))])
    return compiled[0]


def inspect_the_compilers_output() -> None:
    def by_directions(count: int) -> Commit:
        return make_commit(0, 1.0, 1.0, 1.0, [3] * count, bytes(32))

    by_sketch = make_commit(0, 0.0, 1.0, 1.0, (), bytes(32), sketches=SketchUpdate(((17, 16),), (1.0,), bytes(272)))
    for commit, tensor_cores in ((by_directions(1), ""), (by_directions(16), "IGMMA"), (by_sketch, "HGMMA")):
        code = compiled_for(90, commit).asm["sass"]
        assert tensor_cores in code
        assert "LDG.E.128" in code and "STG.E.128" in code, "eight weights at a time"
        assert "FMUL" in code and "FFMA" not in code, "a fused operation rounds once where a CPU rounds twice"
        assert "STL" not in code, "registers spill"
    for commit in (by_directions(16), by_sketch):
        assert ".target sm_75" in compiled_for(75, commit).asm["ptx"]


@pytest.mark.release
def test_the_kernels_compile_for_an_h100_with_tensor_cores_and_for_a_t4() -> None:
    run_in_new_process(inspect_the_compilers_output, interpreted=False)


@pytest.mark.skipif(torch.cuda.is_available(), reason="the kernel works on this machine")
def test_one_line_says_why_there_is_no_kernel(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        assert not has_kernel(torch.device("cuda"), torch.bfloat16)
    (line,) = caplog.messages
    assert "Triton fails" in line


def compile_the_softmax() -> None:
    from zoray.model.forward import softmax_kernel

    kernel = softmax_kernel._softmax_terms

    class CompileOnly:
        def __getitem__(self, grid: tuple[int]) -> Callable[..., None]:
            return lambda *args, **kwargs: compiled.append(kernel.warmup(*args, grid=grid, **kwargs))

    for capability in (75, 90):
        compiled: list[Any] = []
        compiled_for(capability, make_commit(0, 1.0, 1.0, 1.0, [3], bytes(32)))  # this sets the target
        with patch.object(softmax_kernel, "_softmax_terms", CompileOnly()):
            for dtype, terms in ((torch.float16, None), (torch.float32, torch.zeros(2, 128256).half())):
                softmax_kernel.softmax_terms(torch.zeros(2, 128256, dtype=dtype), torch.zeros(2).long(), 1.0, terms)
        assert [f".target sm_{capability}" in one.asm["ptx"] for one in compiled] == [True, True]


@pytest.mark.release
def test_the_kernel_of_the_loss_compiles_for_an_h100_and_for_a_t4() -> None:
    run_in_new_process(compile_the_softmax, interpreted=False)
