"""The methods whose coefficients are the slopes times one factor."""

from __future__ import annotations

import math

from zoray.ledger.commits import float32
from zoray.spsa.methods.base import TARGET_SLOPE, Method, Slopes, State, mean, mean_square, total
from zoray.spsa.methods.curvature import LossHistory, add_loss

_FASTER = 1.1
"""Growth of `BoldDriver`'s factor. Runs end alike from any first rate from 0.1 to 2. 1.5 is unstable on TREC."""

_SLOWER = 0.5

_FINDING_STEPS = 10
"""Steps whose slopes decide a found rate. Later ones flatten as the model learns, and must not lengthen the steps."""

_LARGEST_FOUND_FACTOR = 2.0
"""Limit of a found rate's factor. The loss is flat where a model is sure of its answers, and long steps wreck that."""


class Mezo(Method):
    """c_k = g_k: plain SGD (Malladi et al. 2023, arXiv 2305.17333). The paper's rates are 1e-7 to 1e-6, by model."""

    rate_range = (1e-9, 5e-3)

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        return list(slopes.values), ()


class Fzoo(Method):
    """c_k = g_k / standard deviation of g, with one-sided slopes on one batch (Dang et al. 2025, arXiv 2506.09034).

    K directions take K + 1 losses in place of 2 K. Steps are long where the losses of a step are alike, and short where
    they differ much, which is close to normalized SGD. The best measured learning rates are 0.003 to 0.016.
    """

    estimator = "one_sided"
    min_directions = 2
    rate_range = (5e-6, 0.09)

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Divide the slopes by their standard deviation. The result is zeros if all are equal."""
        center = mean(slopes.values)
        squares = total([(slope - center) ** 2 for slope in slopes.values])
        deviation = math.sqrt(squares / max(1, len(slopes.values) - 1))
        return [slope / deviation if deviation else 0.0 for slope in slopes.values], ()


class Evolution(Method):
    """c_k = g_k / RMS of g, as evolution strategies have it (Qiu et al. 2025, arXiv 2509.24372).

    Rewards can have any scale, and the length of a step does not depend on it.
    """

    default_learning_rate = 2e-3
    rate_range = (2e-5, 0.09)

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Divide the slopes by their root mean square. The result is zeros if no direction makes a difference."""
        size = math.sqrt(mean_square(slopes.values))
        return [slope / size if size else 0.0 for slope in slopes.values], ()


class Grouped(Evolution):
    """`Evolution` on one-sided slopes, where the directions of a pass share a batch (`gradients.groups`).

    As with `Curvature`, steps are halved if the loss rises by more than chance. It takes no rewards, because it learns
    much less from them than `Evolution` does in the same time, although a direction needs only one evaluation.
    """

    estimator = "grouped"

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        history = add_loss(LossHistory(*state), slopes.loss, slopes.gain)
        coefficients, _ = super().coefficients(slopes, ())
        return [history.factor * coefficient for coefficient in coefficients], tuple(history)

    def step_factor(self, state: State) -> float:
        return LossHistory(*state).factor


class GroupedAtFoundRate(Grouped):
    """`Grouped` with `find_rate`: steps are shorter where the loss is steeper, so that one rate suits any model.

    The state is the mean squared slope of a token's loss, the number of steps in that mean, and the state of `Grouped`.
    """

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        square, steps = state[:2] or (0.0, 0.0)
        sample = float32(max(slopes.mean_curvature, mean_square(slopes.values)))
        if steps < _FINDING_STEPS and 0 < sample < math.inf:
            steps += 1
            square = float32(square + (sample - square) / steps)
        coefficients, history = super().coefficients(slopes, state[2:])
        state = (square, steps, *history)
        factor = self.found_factor(state)
        return [factor * coefficient for coefficient in coefficients], state

    def step_factor(self, state: State) -> float:
        return super().step_factor(state[2:])

    def found_factor(self, state: State) -> float:
        return TARGET_SLOPE / max(math.sqrt(state[0]), TARGET_SLOPE / _LARGEST_FOUND_FACTOR)


class BoldDriver(Method):
    """c_k = factor * g_k. The factor grows from 1, and halves when the loss rises (Vogl et al. 1988, Battiti 1989).

    All steps must measure the loss on the same examples, as those of `trainable: head` do. `curvature` does not suit
    such a linear probe: along one direction, the curvature can be 1,000 times too small.
    """

    repeats_batches = True
    default_learning_rate = 1.0
    rate_range = (2e-3, 100.0)

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        loss = float32(slopes.loss)  # as the state keeps it, so that an equal loss has not risen
        factor, last_loss = state or (float32(1 / _FASTER), loss)
        if any(slopes.values):  # otherwise the factor would grow without end where nothing moves
            factor = float32(factor * (_FASTER if loss <= last_loss else _SLOWER))
        return [factor * slope for slope in slopes.values], (factor, loss)
