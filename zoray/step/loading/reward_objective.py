"""Builds what a reward task trains on: a player that samples episodes, and the scorers that rate them."""

from __future__ import annotations

from zoray.data.tasks.reward import Reward
from zoray.errors import ConfigError
from zoray.model.forward.objective import Objective
from zoray.schema import RunConfig
from zoray.step.engines import make_engine
from zoray.step.rollouts.judge import Judge
from zoray.step.rollouts.player import Player
from zoray.step.rollouts.reward_function import EnvironmentReward, RewardFunction
from zoray.step.rollouts.reward_model import RewardModel
from zoray.step.rollouts.rewards import Rewarded
from zoray.step.rollouts.scorer import Scorer
from zoray.step.rollouts.scoring import Scoring
from zoray.step.rollouts.teacher import Teacher
from zoray.step.rollouts.tool_loop import Tools

SCORERS: list[type[Scorer]] = [
    RewardFunction,
    RewardModel,
    EnvironmentReward,
    Judge,
    Teacher,
]
"""The kinds of scorers. Each is asked for those that a reward task has."""


def reward_objective(config: RunConfig, task: Reward) -> Objective:
    """Return the player and the scorers of a reward task, and start the processes of the user's code.

    Raises:
        ConfigError: The user's code cannot be imported or called, or nothing scores the episodes.
        ModelError: The teacher is missing, or has another vocabulary.
    """
    keys = task.settings
    tools = Tools(config, task) if keys.has_turns else None
    scorers = [scorer for kind in SCORERS for scorer in kind.of(config, task)]
    if not scorers:
        what = f"Nothing scores the episodes: {keys.environment} has no method get_reward."
        raise ConfigError(what, where="task.environment", advice="add one, or name a function in task.reward")
    scoring = Scoring(scorers, config.reward_names, keys.temperature, config.has_adapter)
    player = Player(task.generator, tools, make_engine(config).make_sampler(), task.parser)
    return Rewarded(player, scoring)
