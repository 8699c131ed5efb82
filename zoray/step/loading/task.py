"""Opens a run's data, and gives them the objective that needs the parts of a step: that of rewards, or of DPO."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zoray.data.base import Task
from zoray.data.load import open_task
from zoray.data.preparation import Preparation
from zoray.data.tasks.reward import Reward
from zoray.data.tasks.supervised import Choices
from zoray.schema import RunConfig
from zoray.step.recipe import make_loss

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def load_task(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    for_training: bool = True,
    preparation: Preparation | None = None,
) -> Task[Any]:
    """Return the task of a run, with the objective that it trains on. The arguments are those of `open_task`.

    Raises:
        ZorayError: The data, the user's code or the teacher do not fit the run.
    """
    task = open_task(config, tokenizer, for_training=for_training, preparation=preparation)
    if isinstance(task, Reward):
        from zoray.step.loading.reward_objective import reward_objective

        task.objective = reward_objective(config, task)
    elif isinstance(task, Choices) and config.recipe_rules.backpropagates:
        task.objective = make_loss(config).objective() or task.objective
    return task
