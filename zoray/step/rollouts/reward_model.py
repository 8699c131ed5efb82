"""A model for sequence classification in `task.reward`: its logit for a prompt and its completion is the reward."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any, Self

import torch

from zoray.data.tasks.reward import Reward
from zoray.errors import ModelError, ZorayError
from zoray.model.weights.checks import describe_loading
from zoray.model.weights.diagnosis import cause_in_model
from zoray.model.weights.hub_kernels import from_pretrained, no_downloads
from zoray.model.weights.prequantized import fit_scheme, reading_format
from zoray.model.weights.quiet import quiet
from zoray.model.weights.schemes import require_readable
from zoray.model.weights.source import digest_of_weights, find, load_tokenizer, read_config, require_vocabulary
from zoray.model.weights.tensor_check import checking_tensors
from zoray.schema import RunConfig
from zoray.schema.replica_keys import SourceKeys
from zoray.shards.arrival import loading_to_device
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.reward_function import weighted_rewards
from zoray.step.rollouts.scorer import Group, Result, Scorer
from zoray.system.devices import best_dtype, out_of_memory
from zoray.user_code.functions import is_model, short_name

_ADVICE = "Name a model for sequence classification with one label, or write a function that asks this one."

_log = logging.getLogger(__name__)


class RewardModel(Scorer):
    """A frozen model, which each process of a replica loads once. It never runs code of its own.

    Raises:
        ModelError: There is no such model, or it has not one label.
    """

    def __init__(self, model: str, weight: float, config: RunConfig, task: Reward) -> None:
        self.name = short_name(model)
        self.weight = weight
        self._keys = replace(
            config.model_keys,
            model=model,
            revision=None,
            trust_remote_code=False,
            adapter_keys=None,
            traits=frozenset(),
            layers=None,
            quantization=None,
            trainable="full",
        )
        self._has_gpu = config.gpus_per_replica > 0
        self._variables = task.settings.chat_template_kwargs or {}
        self._model: Any = None
        with _about_reward():
            check_reward_model(model)
            self._tokenizer: Any = load_tokenizer(self._keys)
            require_vocabulary(model, self._tokenizer)

    @classmethod
    def of(cls, config: RunConfig, task: Reward) -> list[Self]:
        return [cls(name, weight, config, task) for name, weight in weighted_rewards(task.settings) if is_model(name)]

    @cached_property
    def identity(self) -> str:
        """Return a digest of the weights, which may not change in a run."""
        with _about_reward():
            return f"reward model {digest_of_weights(self._keys):016x}"

    def start(self, device: torch.device) -> None:
        if self._model is not None:
            return
        from transformers import AutoConfig, AutoModelForSequenceClassification

        keys = replace(self._keys, dtype=best_dtype() if device.type == "cuda" else "float32")
        with _about_reward(), quiet(), loading_to_device(device):
            source = find(keys)
            require_readable(keys)
            try:
                settings = AutoConfig.from_pretrained(**source)
                fit_scheme(keys, settings, self._meta_model, replaces_head=False)
                with checking_tensors(keys), reading_format(keys, settings):
                    model, loading = from_pretrained(
                        AutoModelForSequenceClassification,
                        **source,
                        config=settings,
                        dtype=getattr(torch, keys.dtype),
                        output_loading_info=True,
                    )
            except Exception as error:
                if isinstance(error, ZorayError) or out_of_memory(error):
                    raise
                what, advice = cause_in_model(source["pretrained_model_name_or_path"], error)
                advice = _ADVICE if "trust_remote_code" in advice else advice  # a reward model has no such key
                raise ModelError(f"{self._keys.model} cannot be loaded. {what}.", advice=advice) from error
            if missing := sorted(loading["missing_keys"]):
                raise ModelError(f"{self._keys.model} lacks {missing[0]}, which would be random.", advice=_ADVICE)
        for note in describe_loading((), loading["unexpected_keys"]):
            _log.warning("reward model %s: %s", self.name, note)
        # As in TRL. A decoder scores the last token that is not this one.
        padding = self._tokenizer.pad_token_id
        model.config.get_text_config().pad_token_id = self._tokenizer.eos_token_id if padding is None else padding
        model.config.get_text_config().use_cache = False
        self._model = model.requires_grad_(False).eval().to(device)

    def _meta_model(self) -> Any:
        from transformers import AutoConfig, AutoModelForSequenceClassification

        auto: Any = AutoModelForSequenceClassification
        with no_downloads(), torch.device("meta"):
            return auto.from_config(AutoConfig.from_pretrained(**find(self._keys)), trust_remote_code=False)

    def score(self, groups: Sequence[Group]) -> list[Result]:
        """Score each text alone, so that no result depends on the others of its pass."""
        self.start(torch.device("cuda" if self._has_gpu else "cpu"))
        texts = [self._text(episode) for group in groups for episode in group]
        results = {text: self._result(text) for text in dict.fromkeys(texts)}
        return [results[text] for text in texts]

    def _text(self, episode: Episode) -> str:
        """Return TRL's text: the two texts joined, or the messages in the reward model's own template."""
        prompt = episode.question
        completion = episode.completion(episode.text)
        if isinstance(prompt, str) and isinstance(completion, str):
            return prompt + completion
        if not self._tokenizer.chat_template:
            what = f"{self._keys.model} has no chat template, and is to score messages."
            raise ModelError(what, where="task.reward", advice="Save its tokenizer with the one it was trained with.")
        messages = [*([{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt), *completion]
        return str(self._tokenizer.apply_chat_template(messages, tokenize=False, **self._variables))

    def _result(self, text: str) -> Result:
        inputs = self._tokenizer([text], return_tensors="pt", add_special_tokens=False)
        length = inputs["input_ids"].shape[1]
        positions = getattr(self._model.config.get_text_config(), "max_position_embeddings", None) or math.inf
        # An exported classifier's `model_max_length` is the length to which its run has cut texts.
        readable = self._tokenizer.init_kwargs.get("base_model_max_length", self._tokenizer.model_max_length)
        if length > (limit := min(positions, readable)):
            return f"the text has more than the {limit} tokens that it reads"
        with torch.inference_mode():
            reward = float(self._model(**inputs.to(self._model.device)).logits[0, 0])
        return reward if math.isfinite(reward) else f"it returned {reward}"


def check_reward_model(model: str) -> None:
    """Raise a `ModelError` unless a model's config.json is that of a classifier with one label."""
    with _about_reward():
        settings = read_config(SourceKeys(model, None, trust_remote_code=False))
        labels = len(settings.get("id2label") or ()) or settings.get("num_labels", 2)
        if not any(name.endswith("ForSequenceClassification") for name in settings.get("architectures") or ()):
            raise ModelError(f"{model} is no model for sequence classification.", advice=_ADVICE)
        if labels != 1:
            raise ModelError(f"{model} has {labels} labels, and a reward is one number.", advice=_ADVICE)


@contextmanager
def _about_reward() -> Iterator[None]:
    try:
        yield
    except ModelError as error:
        error.where = "task.reward"
        raise
