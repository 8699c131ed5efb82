"""The duration of a private pass, which grows with the number and the lengths of the rows that it has sampled."""

from __future__ import annotations

import math
import time

from actors.worker._redaction import keep_here
from zoray._core.schema.privacy import PrivacyConfig


def hide_duration(privacy: PrivacyConfig, step: int, seconds: float) -> None:
    """Log a pass's true duration on this machine, and wait until it is a multiple of `privacy.pass_seconds`."""
    fixed = privacy.pass_seconds
    text = f"the pass of step {step} took {seconds:.3f} s"
    if fixed is None:
        keep_here(text)
        return
    end = time.perf_counter() - seconds + fixed * math.ceil(seconds / fixed)
    keep_here(text if seconds <= fixed else f"{text}, more than privacy.pass_seconds, which others can see: raise it")
    time.sleep(max(0.0, end - time.perf_counter()))
