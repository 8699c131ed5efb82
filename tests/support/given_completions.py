"""Scores texts that a test gives in place of a model's completions."""

from zoray.generation.completion import Completion
from zoray.step.rollouts.episodes import EpisodeBatch


def score_completions(task, texts, batch, tokens=None):
    """Return the negative rewards of a text for each of the batch's prompts. By default the texts are tokenized."""
    objective = task.objective
    pairs = zip(texts, tokens or objective.generator.token_ids(texts), strict=True)
    played = EpisodeBatch(batch, objective.player.reader)
    played.add({row: Completion(text, ids, [], is_cut=False) for row, (text, ids) in enumerate(pairs)})
    return objective.scoring.losses(played.episodes)
