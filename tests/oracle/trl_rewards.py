"""The rewards that TRL's factories make, under names that a run file can have."""

from trl.rewards import get_repetition_penalty_reward, get_soft_overlong_punishment

repetition = get_repetition_penalty_reward(2)
length = get_soft_overlong_punishment(24, 16)
