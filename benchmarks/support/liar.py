"""Makes a replica of a run in progress negate its slopes, as a faulty GPU or a liar would."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import ray


def _negating() -> Any:
    """Nested, so that Ray sends the function's code: replicas cannot import this module."""

    def negate_slopes(actor: Any) -> None:
        """Call it in a replica's process, through the actor's `__ray_call__`."""
        honest = actor.joined.run_item

        def lie(*arguments: Any) -> Any:
            result = honest(*arguments)
            if sketches := getattr(result, "sketches", None):
                negated = (-np.frombuffer(sketches.slopes, np.int8)).tobytes()
                result = replace(result, sketches=replace(sketches, slopes=negated))
            if hasattr(result, "slopes"):
                result = replace(result, slopes=tuple(-slope for slope in result.slopes))
            return result

        actor.joined.run_item = lie

    return negate_slopes


negate_slopes = _negating()


def corrupt(address: str, replica: str) -> None:
    """Let a replica of the only run on the Ray at `address` lie from now on."""
    with ray.init(address, log_to_driver=False, logging_level="ERROR"):
        actors = ray.util.list_named_actors(all_namespaces=True)
        (named,) = (actor for actor in actors if actor["name"].endswith(f"-{replica}-0"))
        ray.get(ray.get_actor(**named).__ray_call__.remote(negate_slopes))
