"""What to tell the user when memory runs out."""

from __future__ import annotations

import re
from contextlib import suppress

import psutil
import torch

from zoray._core.schema.replica_keys import PlacementKeys
from zoray.errors import ResourceError, reason

_GIB = 2**30


def shortage_error(error: BaseException, config: PlacementKeys, who: str, loading: bool = False) -> ResourceError:
    """Return an error with the sizes and with advice, for one that `zoray._core.devices.out_of_memory` has recognized.

    Args:
        who: The process, its replica, and what it was doing.
        loading: Whether the model was being loaded, so that activations are not the cause.
    """
    notes = getattr(error, "__notes__", ())  # of an example that does not fit alone
    advice = "use a larger machine, fewer replicas on each, or another `memory` (`zoray plan` names changes that fit)"
    if not loading:
        sizes = config.plan.pass_sizes
        key = next((key for key, size in sizes.items() if size > 1 and not notes), "task.max_length")
        advice = f"a smaller {key} needs a new run. To keep this one, {advice}"
    what = f"There is not enough memory for {who}: {_request(error)}; {_usage(config)}."
    return ResourceError(" ".join([what, *notes]), where="memory", advice=advice)


def _request(error: BaseException) -> str:
    size = re.search(r"tried to allocate (\d+) bytes", str(error))
    return f"{int(size[1]) / _GIB:.2f} GiB more were asked for" if size else reason(error)


def _usage(config: PlacementKeys) -> str:
    resident = psutil.Process().memory_info().rss
    host = psutil.virtual_memory()
    text = f"it takes {resident / _GIB:.2f} GiB of the machine's {_capacity(host.total, host.available)}"
    if config.gpus_per_replica > 0 and torch.cuda.is_available():
        with suppress(RuntimeError):  # a full GPU has no room for the context that asking needs
            free, total = torch.cuda.mem_get_info()
            text += f" and {torch.cuda.memory_reserved() / _GIB:.2f} GiB of the GPU's {_capacity(total, free)}"
    return text


def _capacity(total: int, free: int) -> str:
    return f"{total / _GIB:.1f} ({free / _GIB:.1f} free)"
