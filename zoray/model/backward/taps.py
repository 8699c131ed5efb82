"""Where a backward pass leaves the sketch C = A^T (dL/dW) B of each trained parameter.

For a linear layer, C = (delta A)^T (x B), where x is its input and delta the gradient of its output. So its weight's
gradient is never formed, and of x only the few columns x B are kept. Any other use of a parameter (a norm, an
embedding, experts in one tensor) gets its gradient from autograd, and drops it as soon as it is sketched.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from zoray.model.forward.modules import is_conv1d
from zoray.shards.overlap import Stage, wait_for_stage
from zoray.shards.turns import own_attributes
from zoray.spsa.directions import Bytes, SketchLayout, SketchSpec, unpack_signs
from zoray.system import pulse
from zoray.system.transfers import upload_all

Basis = torch.Tensor | None
"""Signs (rank, length); None stands for the identity."""

_PENDING_BYTES = 64 << 20
"""Size of the queued factors at which `Products` computes them."""


def unpack_on_device(packed: Bytes, device: torch.device, dtype: torch.dtype) -> torch.Tensor:
    """Return the signs of packed bytes, (bytes, 8). Only the bytes cross the bus."""
    table = torch.from_numpy(unpack_signs(np.arange(256, dtype=np.uint8)[:, None], 8)).to(dtype)
    signs_of_byte, indices = upload_all([table, torch.from_numpy(packed)], device)
    return signs_of_byte.index_select(0, indices.int())


class Tap:
    """The sketch of one parameter in one pass.

    Args:
        signs: All bases of the step (see `unpack_on_device`).
        sketches: Entries of all sketches, flat.
        products: The queue of the pass's small additions.

    Attributes:
        left, right: A^T and B^T.
        sketch: Sum of all that was added, float32 (p, q).
        reached: Whether anything was added.
    """

    def __init__(self, spec: SketchSpec, signs: torch.Tensor, sketches: torch.Tensor, products: Products) -> None:
        self.spec = spec.parameter
        self._products = products
        has_bases = spec.right.stop > spec.left.start
        self.left = _basis(signs, spec.left, spec.ranks[0], self.spec.rows) if has_bases else None
        self.right = _basis(signs, spec.right, spec.ranks[1], self.spec.cols) if has_bases else None
        self.sketch = sketches.as_strided(
            spec.ranks, (spec.ranks[1], 1), sketches.storage_offset() + spec.entries.start
        )
        self.reached = False

    def add_gradient(self, gradient: torch.Tensor) -> None:
        """Add the sketch of a gradient that has the parameter's shape."""
        if self.left is None and self.right is None and gradient.shape == self.sketch.shape:
            self.sketch.add_(gradient)
        else:
            narrow = project(gradient.reshape(self.spec.rows, self.spec.cols), self.right).float()
            self.sketch += project(narrow.t(), self.left).t()
        self.reached = True

    def add_later(self, gradient: torch.Tensor, factor: float) -> None:
        """Do what `add_gradient` does, with a multiple of the gradient, at the latest at the end of the pass."""
        if self.left is None and self.right is None and gradient.shape == self.sketch.shape:
            self._products.add_whole(self.spec.name, self.sketch, gradient, factor)
            self.reached = True
        else:
            self.add_gradient(gradient.float() * factor)


class Taps(dict[nn.Parameter, Tap]):
    """The tap of each parameter that has a sketch, for one pass.

    Args:
        buffer: Memory for `sketches` that outlasts the pass. Default: new memory.

    Attributes:
        sketches: Entries of all sketches in one tensor, so that they leave a GPU in one copy.
        products: Pending terms of linear layers. The sketches are complete when it is flushed.
        anchor: Scalar that requires a gradient. Every tap depends on it, which makes autograd visit the tap.
        will_recompute: Whether the backward pass repeats the running forward, so that nothing that it saves is read.
        has_loss: Whether the gradient begins at this process's loss. In a pipeline, that holds only for rank 0.
    """

    def __init__(
        self,
        layout: SketchLayout,
        parameters: Mapping[str, nn.Parameter],
        signs: torch.Tensor,
        buffer: torch.Tensor | None = None,
    ) -> None:
        self.sketches = torch.zeros(layout.entries, device=signs.device) if buffer is None else buffer.zero_()
        self.products = Products(batched=signs.device.type != "cpu")
        self.anchor = torch.zeros((), device=signs.device, requires_grad=True)
        self.will_recompute = False
        self.has_loss = True
        specs = layout.specs.items()
        super().__init__({parameters[name]: Tap(spec, signs, self.sketches, self.products) for name, spec in specs})

    def backward(self, loss: torch.Tensor) -> None:
        """Add the gradient of a scalar to the sketches."""
        wait_for_stage(Stage.BACKWARD)
        loss.backward(None if self.has_loss else torch.zeros_like(loss), inputs=[self.anchor])  # type: ignore[no-untyped-call]
        self.products.flush()

    @contextmanager
    def before_recomputation(self) -> Iterator[None]:
        """Mark the block as the first forward of an activation checkpoint."""
        self.will_recompute = True
        try:
            yield
        finally:
            self.will_recompute = False


def project(values: torch.Tensor, basis: Basis) -> torch.Tensor:
    """Project values of shape (n, length) onto a basis, which gives (n, rank)."""
    if basis is None:
        return values
    dtype = _projection_dtype(values)
    return values.to(dtype) @ basis.to(dtype).t()


class TappedLinear:
    """The forward of a linear layer whose backward pass adds to the sketch of its weight."""

    def __init__(self, module: nn.Module, tap: Tap, taps: Taps) -> None:
        self._module = module
        self._tap = tap
        self._taps = taps
        weight_is_transposed = is_conv1d(module)  # GPT-2 stores (in, out)
        layout_is_transposed = tap.spec.shape != (tap.spec.rows, tap.spec.cols)  # it sees a single column as a row
        self._outputs_are_rows = weight_is_transposed == layout_is_transposed
        self._output_basis = tap.left if self._outputs_are_rows else tap.right
        self._input_basis = tap.right if self._outputs_are_rows else tap.left

    def __call__(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Return the output, shape (..., out), for an input of shape (..., in)."""
        (x,) = (*args, *kwargs.values())
        outputs = self.of_tokens(x.reshape(-1, x.shape[-1]))(slice(None))
        return outputs.view(*x.shape[:-1], outputs.shape[1])

    def of_tokens(self, x: torch.Tensor, row: torch.Tensor | None = None) -> Callable[[slice], torch.Tensor]:
        """Return the output for inputs (tokens, in), a range of features at a time."""
        weight: Any = self._module._parameters["weight"]
        matrix = weight.detach() if is_conv1d(self._module) else weight.detach().t()
        bias = getattr(self._module, "bias", None)
        projected = self._project_inputs(x.detach())

        def outputs(part: slice) -> torch.Tensor:
            columns = matrix[:, part].to(x.dtype)
            # All is saved before the product: a checkpoint stops as soon as it has recomputed what was saved, and so
            # skips the last product of its block.
            stand_in = x.new_empty(()).expand(len(x), columns.shape[1])
            sink = _Sink.apply(stand_in, projected, self._taps.anchor, partial(self._add, part))
            product = torch.mm(x, columns) if bias is None else torch.addmm(bias[part].to(x.dtype), x, columns)
            return _Fork.apply(product, sink)  # type: ignore[no-any-return]

        return outputs

    def _project_inputs(self, x: torch.Tensor) -> torch.Tensor:
        """Return x B, or only a tensor of its shape if nothing will read it."""
        if self._taps.will_recompute and self._input_basis is not None:
            return x.new_empty(len(x), len(self._input_basis), dtype=_projection_dtype(x))
        return project(x, self._input_basis)

    def _add(self, part: slice, delta: torch.Tensor, projected: torch.Tensor) -> None:
        """Add (delta A)^T (x B), where delta is the gradient of a range of the output's features."""
        basis = self._output_basis
        of_outputs = project(delta, None if basis is None else basis[:, part])
        features = part if basis is None else slice(None)
        if self._outputs_are_rows:
            self._taps.products.add(self._tap.spec.name, self._tap.sketch[features], of_outputs, projected)
        else:
            self._taps.products.add(self._tap.spec.name, self._tap.sketch[:, features], projected, of_outputs)
        self._tap.reached = True


class _Sink(torch.autograd.Function):
    """A stand-in for a layer's output that takes no memory. Its gradient goes to `add`, with what was saved."""

    @staticmethod
    def forward(
        ctx: Any, stand_in: torch.Tensor, projected: torch.Tensor, anchor: torch.Tensor, add: Callable[..., None]
    ) -> torch.Tensor:
        ctx.save_for_backward(projected)
        ctx.add = add
        return stand_in.detach()

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[None, None, None, None]:
        pulse.advance()
        ctx.add(delta, *ctx.saved_tensors)
        return None, None, None, None


class _Fork(torch.autograd.Function):
    """A layer's output, unchanged and not copied. Its gradient goes to the layer's `_Sink` too."""

    @staticmethod
    def forward(ctx: Any, output: torch.Tensor, sink: torch.Tensor) -> torch.Tensor:
        ctx.mark_dirty(output)  # or the result would be a view, which a model may not change in place
        return output

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return delta, delta


class _Tapped(torch.autograd.Function):
    """A parameter's values. Their gradient goes to its tap, and no further."""

    @staticmethod
    def forward(ctx: Any, values: torch.Tensor, anchor: torch.Tensor, tap: Tap) -> torch.Tensor:
        ctx.tap = tap
        return values.detach()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[None, None, None]:
        ctx.tap.add_gradient(gradient)
        return None, None, None


@contextmanager
def tapped_parameters(modules: Sequence[nn.Module], taps: Taps, may_be_emptied: bool = True) -> Iterator[None]:
    """Sketch the gradient of every read of these modules' trained parameters during the block.

    The others are detached. Frozen ones need that only if they `may_be_emptied` by a weight store, because autograd
    would save the parameter itself.
    """
    # peft adapts a tensor of experts by registering that parameter anew in each call, so it must find the real one.
    adapted = {getattr(module, "base_layer", None) for module in modules if hasattr(type(module), "get_param")}
    places = [
        (module, name, parameter)
        for module in modules
        if module not in adapted
        for name, parameter in module._parameters.items()
        if parameter is not None and (may_be_emptied or parameter.requires_grad or parameter in taps)
        if type(parameter) is nn.Parameter or parameter in taps  # not quantized ones
    ]

    def read(parameter: nn.Parameter) -> Any:
        if parameter not in taps:
            return parameter.detach()
        return _Tapped.apply(parameter.detach(), taps.anchor, taps[parameter])

    # An attribute of the instance hides the parameter of that name.
    with own_attributes([(module, name, read(parameter)) for module, name, parameter in places]):
        yield


def _basis(signs: torch.Tensor, span: slice, rank: int, length: int) -> Basis:
    return signs[span].view(rank, -1)[:, :length] if span.stop > span.start else None


def _projection_dtype(values: torch.Tensor) -> torch.dtype:
    """Choose the dtype of projections. A sum of thousands of terms may be beyond the range of float16."""
    return torch.float32 if values.dtype == torch.float16 else values.dtype


class _Term(NamedTuple):
    sketch: torch.Tensor
    left: torch.Tensor
    right: torch.Tensor


class Products:
    """Adds whole gradients, or left^T right, to sketches in float32. Both factors have a row for each token.

    Args:
        batched: Whether to compute terms of equal shape together. Each is so small that a GPU takes longer to launch
            its kernels than to run them.
    """

    def __init__(self, batched: bool) -> None:
        self._batched = batched
        self._pending: dict[str, _Term] = {}
        self._whole: dict[str, tuple[torch.Tensor, torch.Tensor, float]] = {}
        self._pending_bytes = 0

    def add(self, name: str, sketch: torch.Tensor, left: torch.Tensor, right: torch.Tensor) -> None:
        """Add left^T right to a part of the sketch of the parameter `name`, at the latest in `flush`."""
        if not self._batched:
            sketch.addmm_(left.float().t(), right.float())
            return
        if name in self._pending or self._pending_bytes > _PENDING_BYTES:  # one kernel cannot add to a sketch twice
            self.flush()
        self._pending[name] = _Term(sketch, left, right)
        self._pending_bytes += left.nbytes + right.nbytes

    def add_whole(self, name: str, sketch: torch.Tensor, gradient: torch.Tensor, factor: float) -> None:
        """Add a multiple of a gradient to the sketch of the parameter `name`, at the latest in `flush`."""
        if not self._batched:
            sketch.add_(gradient, alpha=factor)
            return
        if name in self._whole or self._pending_bytes > _PENDING_BYTES:
            self.flush()
        self._whole[name] = sketch, gradient, factor
        self._pending_bytes += gradient.nbytes

    def flush(self) -> None:
        alike = defaultdict(list)
        for sketch, gradient, factor in self._whole.values():
            alike[gradient.shape, gradient.is_contiguous(), factor].append((sketch, gradient))
        for (_, is_contiguous, factor), pairs in alike.items():
            # `stack` takes a kernel for each tensor unless all are contiguous.
            stacked = torch.stack([gradient if is_contiguous else gradient.t() for _, gradient in pairs])
            whole = (stacked if is_contiguous else stacked.mT).float().contiguous()
            torch._foreach_add_([sketch for sketch, _ in pairs], whole.unbind(), alpha=factor)
        self._whole = {}
        by_shape = defaultdict(list)
        for term in self._pending.values():
            by_shape[term.left.shape, term.right.shape].append(term)
        for terms in by_shape.values():
            lefts = torch.stack([term.left for term in terms]).float()
            rights = torch.stack([term.right for term in terms]).float()
            torch._foreach_add_([term.sketch for term in terms], torch.bmm(lefts.transpose(1, 2), rights).unbind())
        self._pending = {}
        self._pending_bytes = 0
