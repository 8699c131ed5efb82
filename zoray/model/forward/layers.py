"""Replacement forwards with which modules compute their output at perturbed weights.

Linear layers, embeddings and norms read each row's direction and sign from the *slots* (`forward.slots`), so one
forward can try many directions. Their matrices are never copied. The perturbation of a matrix is a b^T, so a linear
layer only adds a rank-1 term to its output: x (W + a b^T)^T = x W^T + (x.b) a.

Any other module runs with perturbed copies of its parameters, which exist only during its call. Then all rows of a
forward must have the same direction and sign.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.utils._pytree import tree_flatten, tree_map, tree_unflatten

from zoray.model.forward.linear import add_linear, linear
from zoray.model.forward.modules import is_conv1d
from zoray.model.forward.packed_weights import formats_of
from zoray.model.forward.rows import RowsInFront, RowsUnclear
from zoray.model.forward.scaled import CHANGE, ScaledForward, scaled_forward
from zoray.model.forward.slots import Slots
from zoray.shards.base import gathered
from zoray.spsa.directions import ParamSpec, shape_of

Specs = Mapping[nn.Parameter, ParamSpec]


class Layer:
    """The perturbed forward of a module that uses the trained parameters in `specs`.

    Attributes:
        by_row: Whether each row may have a direction and a sign of its own.
        rows: For each tensor argument, whether its first dimension is the batch (see `forward.rows`).
    """

    by_row = True

    def __init__(self, slots: Slots, module: nn.Module, name: str, specs: Specs) -> None:
        self.slots = slots
        self.module = module
        self.name = name
        self.specs = specs
        self.rows: RowsInFront = ()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError

    def to_perturb(self) -> Specs:
        """Return the trained parameters, without those that an enclosing module has replaced by perturbed copies."""
        if not self.slots.applied_to:
            return self.specs
        return {parameter: spec for parameter, spec in self.specs.items() if parameter not in self.slots.applied_to}

    def with_rows(self, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Return the arguments with the batch as the first dimension of every tensor, if there are several slots.

        An input that all rows share, such as positions of shape (1, T), is expanded to (rows, T).
        """
        if self.slots.count == 1:
            return args, kwargs
        is_usual = self.rows == (True,) and len(args) == 1 and isinstance(args[0], torch.Tensor) and not kwargs
        if is_usual and args[0].shape[0] % self.slots.count == 0:  # a pytree takes longer than the layer's kernels
            return args, kwargs
        leaves, structure = tree_flatten((args, kwargs))
        places = [place for place, leaf in enumerate(leaves) if isinstance(leaf, torch.Tensor)]
        for place, has_rows in zip(places, self.rows, strict=False):
            size = len(leaves[place])
            if size % self.slots.count if has_rows else size != 1:
                raise RowsUnclear(f"{self.name} is called differently than on the first batch")
            if not has_rows:
                leaves[place] = leaves[place].expand(self.slots.rows, *leaves[place].shape[1:])
        if len(places) != len(self.rows):
            raise RowsUnclear(f"{self.name} is called differently than on the first batch")
        return tree_unflatten(leaves, structure)  # type: ignore[no-any-return]


class LinearLayer(Layer):
    """y = x W^T + bias + (x.b) a^T, for `nn.Linear` and GPT-2's `Conv1D`."""

    def __call__(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Return the output, shape (..., out), for an input of shape (..., in)."""
        (x,), _ = self.with_rows((*args, *kwargs.values()), {})
        matrix, base, a, b = self._parts(x.dtype)
        depth, width = matrix.shape
        flat = x.reshape(-1, depth)
        if a is None:
            out = linear(flat, matrix.t())
            if base is not None:
                out.view(len(base), -1, width).add_(base[:, None])
        else:
            rows = flat.view(self.slots.count, -1, depth)
            # The dot product x.b of each token, as b @ rows^T: on CPUs, rows @ b takes ten times as long.
            along = torch.bmm(b.unsqueeze(1), rows.mT).mT
            out = along * a.unsqueeze(1) if base is None else torch.addcmul(base.unsqueeze(1), along, a.unsqueeze(1))
            out = add_linear(out.view(-1, width), flat, matrix.t())
        return out.view(*x.shape[:-1], width)

    def of_tokens(self, x: torch.Tensor, row: torch.Tensor, widens: bool = False) -> Callable[[slice], torch.Tensor]:
        """Return a function that computes a slice of the output features, (tokens, slice), for selected tokens.

        The loss uses it for the output head, so that it never holds the logits of the whole vocabulary.

        Args:
            x: Inputs, (tokens, in).
            row: The batch row that each token comes from, (tokens,).
            widens: Whether x has 16-bit values in float32, and a GPU's product takes the weights without a copy.
        """
        matrix, base, a, b = self._parts(x.dtype)
        narrow = x.to(matrix.dtype) if widens else None
        slot = row // (self.slots.rows // self.slots.count)
        in_slot = (slot[:, None] == torch.arange(self.slots.count, device=slot.device)).to(x.dtype)
        along = None if a is None else (x @ b.t()).mul_(in_slot)

        def outputs(part: slice) -> torch.Tensor:
            out = x.new_zeros(1, 1) if base is None else base[:, part]
            out = out.expand(len(x), -1) if len(out) == 1 else in_slot @ out
            if narrow is not None:
                logits = torch.mm(narrow, matrix[:, part], out_dtype=x.dtype).add_(out)
                return logits if along is None else logits.addmm_(along, a[:, part])
            weight = matrix[:, part].to(x.dtype).t()
            if along is None:
                return linear(x, weight).add_(out)
            return add_linear(torch.addmm(out, along, a[:, part]), x, weight)

        return outputs

    def _parts(self, dtype: torch.dtype) -> tuple[torch.Tensor, Any, Any, Any]:
        """Return the weight (in, out), the bias or None, and each slot's a and b, or None if W is not perturbed."""
        weight: Any = self.module._parameters["weight"]
        bias = self.module._parameters.get("bias")
        transposed = is_conv1d(self.module)
        specs = self.to_perturb()
        matrix = weight.detach() if transposed else weight.detach().t()
        base = None if bias is None else self.slots.vectors(bias, specs.get(bias)).to(dtype)
        if weight not in specs:
            return matrix, base, None, None
        a, b = self.slots.factors(specs[weight])
        a = a if a.dtype == dtype else a.to(dtype)
        b = b.to(dtype)
        return (matrix, base, b, a) if transposed else (matrix, base, a, b)


class ScaledLayer(Layer):
    """A 4-bit layer whose quantization scales are trained (`trainable: scales`).

    Its 4-bit codes are decoded once, and multiplied by each slot's perturbed scales.
    """

    def __init__(self, slots: Slots, module: nn.Module, name: str, specs: Specs, forward: ScaledForward) -> None:
        super().__init__(slots, module, name, specs)
        self._forward = forward

    def __call__(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Return the output, shape (..., out), for an input of shape (..., in)."""
        (x,), _ = self.with_rows((*args, *kwargs.values()), {})
        base = self._forward.base(x.device)
        scales = self._forward.scales(base, self.module.get_parameter(CHANGE).detach())[None]
        for spec in self.to_perturb().values():
            a, b = (factor.float() for factor in self.slots.factors(spec))
            # Perturb the scales after they are rounded to their storage format, which could swallow epsilon.
            scales = (a[:, :, None] * b[:, None]).view(-1, *base.shape).mul_(base).add_(scales)
        return self._forward.product(x, scales)


class CopiedModule(Layer):
    """The fallback for any module: it runs with perturbed copies of its parameters, one direction at a time."""

    by_row = False

    def __init__(self, slots: Slots, module: nn.Module, name: str, specs: Specs) -> None:
        super().__init__(slots, module, name, specs)
        self._forward = module.forward
        # In half precision a norm's weight of 1 would swallow epsilon, so norms compute in float32.
        others = [*module.children(), *module.buffers(), *(p for p in module.parameters() if p.dim() > 1)]
        self._in_float32 = not (others or formats_of(module))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        specs = self.to_perturb()
        dtype = next(iter(self.specs)).dtype
        wide = torch.float32 if self._in_float32 else dtype
        own: dict[nn.Parameter, ParamSpec | None] = dict.fromkeys(self.module.parameters()) if self._in_float32 else {}
        with gathered(specs), self.slots.applied({**own, **specs}, wide):
            # Cast only after the parameters are swapped, because an argument may be one of them.
            args, kwargs = _cast((args, kwargs), dtype, wide)
            output = self._forward(*args, **kwargs)
        return _cast(output, wide, dtype)


class EmbeddingLayer(CopiedModule):
    """y = W[token] + a[token] b, for `nn.Embedding` and its subclasses."""

    by_row = True

    def __init__(self, slots: Slots, module: nn.Module, name: str, specs: Specs) -> None:
        super().__init__(slots, module, name, specs)
        self._look_up = with_values(module)

    def __call__(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Return the output, shape (..., dim), for tokens of shape (...)."""
        if self.slots.count == 1 and type(self.module).forward is not nn.Embedding.forward:
            return super().__call__(*args, **kwargs)  # type: ignore[no-any-return]
        args, kwargs = self.with_rows(args, kwargs)
        weight = self.module.get_parameter("weight")
        out: torch.Tensor = self._look_up({"weight": weight.detach()}, *args, **kwargs)
        for spec in self.to_perturb().values():
            a, b = (factor.to(out.dtype) for factor in self.slots.factors(spec))
            # The module's own forward looks up a[token], because a subclass may shift the tokens or scale the output.
            along = self._look_up({"weight": a.t()}, *args, **kwargs).view(self.slots.count, -1, self.slots.count)
            along = along.diagonal(dim1=0, dim2=2).t()[:, :, None]
            out = torch.addcmul(out.view(len(a), -1, out.shape[-1]), along, b[:, None]).view(out.shape)
        return out


class NormLayer(CopiedModule):
    """The perturbed forward of a module whose parameters are vectors over the input's features, such as a norm."""

    by_row = True

    def __init__(self, slots: Slots, module: nn.Module, name: str, specs: Specs) -> None:
        super().__init__(slots, module, name, specs)
        self._run = with_values(module)

    def __call__(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Return the output, in the shape of the input (..., features)."""
        if self.slots.count == 1:
            return super().__call__(*args, **kwargs)  # type: ignore[no-any-return]
        (x,), _ = self.with_rows((*args, *kwargs.values()), {})
        specs = self.to_perturb()
        module = self.module
        rows = x.reshape(self.slots.count, -1, x.shape[-1]).float()
        values = {
            name: self.slots.vectors(parameter, specs.get(parameter))[:, None]
            for name, parameter in module._parameters.items()
            if parameter is not None
        }
        if isinstance(module, nn.LayerNorm):  # torch's norms take one vector for all rows
            out = functional.layer_norm(rows, rows.shape[-1:], eps=module.eps)
        elif isinstance(module, nn.RMSNorm):
            out = functional.rms_norm(rows, rows.shape[-1:], eps=module.eps)
        else:
            return self._run(values, rows).to(x.dtype).view(x.shape)  # type: ignore[no-any-return]
        out = out * values["weight"]
        return (out + values["bias"] if "bias" in values else out).to(x.dtype).view(x.shape)


def make_layer(slots: Slots, module: nn.Module, name: str, specs: Specs) -> Layer:
    """Return the fastest `Layer` that is correct for a module.

    A subclass of `nn.Linear` that overrides `forward` is not treated as a linear layer. Neither is an instance whose
    `forward` another library has replaced.
    """
    own = {name: parameter for name, parameter in module._parameters.items() if parameter is not None}
    if (scaled := scaled_forward(module)) and specs.keys() == {own.get(CHANGE)}:
        return ScaledLayer(slots, module, name, specs, scaled)
    if "forward" in module.__dict__ or not specs.keys() <= set(own.values()) or [*module.children()]:
        return CopiedModule(slots, module, name, specs)
    weight = own.get("weight")
    factored = weight is None or weight not in specs or specs[weight].factored or 1 in specs[weight].shape
    if isinstance(module, nn.Embedding):
        if factored and module.max_norm is None:
            return EmbeddingLayer(slots, module, name, specs)
    elif type(module).forward is nn.Linear.forward or is_conv1d(module):
        if factored:
            return LinearLayer(slots, module, name, specs)
    elif len({shape_of(parameter) for parameter in own.values()}) == 1 and all(len(shape_of(p)) == 1 for p in specs):
        return NormLayer(slots, module, name, specs)
    return CopiedModule(slots, module, name, specs)


def with_values(module: nn.Module) -> Callable[..., Any]:
    """Return a functional form of the module's `forward`, called as run({"weight": tensor}, *args, **kwargs)."""
    twin = copy.copy(module)
    forward = type(module).forward
    twin.__dict__["_parameters"] = {}

    def run(values: Mapping[str, torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        twin.__dict__.update(values)
        return forward(twin, *args, **kwargs)

    return run


def _cast(values: Any, old: torch.dtype, new: torch.dtype) -> Any:
    if old == new:
        return values
    return tree_map(lambda x: x.to(new) if isinstance(x, torch.Tensor) and x.dtype == old else x, values)
