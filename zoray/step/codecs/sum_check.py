"""The check of reducers: the coordinator has the sampled blocks of every pass, and takes their mean itself.

Blocks are independent, and their mean has the same bits on any machine. So the comparison needs no tolerance.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from zoray.step.codecs.columns import Columns
from zoray.step.codecs.jobs import Mean, MeanBlocks
from zoray.step.codecs.running_sum import RunningSum
from zoray.step.codecs.slices import sampled, sampled_blocks
from zoray.step.records import EncodedGradient


class SumCheck:
    """The value of a job on the sampled blocks of its messages, whose format is `columns`."""

    def __init__(self, job: Mean, messages: Sequence[EncodedGradient], columns: Columns) -> None:
        self._numbers = np.array(range(columns.blocks)[sampled_blocks(job.step, columns.blocks)])
        running = RunningSum(Columns(columns.bits, len(self._numbers)))
        self._expected = job.run(running, [sampled(job.step, message) for message in messages])

    def accepts(self, value: MeanBlocks, blocks: range) -> bool:
        """Return whether a reducer's well-formed value for some blocks is right in those that are sampled."""
        places = np.flatnonzero((blocks.start <= self._numbers) & (self._numbers < blocks.stop))
        return _bytes_at(value, self._numbers[places] - blocks.start) == _bytes_at(self._expected, places)


def _bytes_at(value: MeanBlocks, places: npt.NDArray[np.intp]) -> list[bytes]:
    """Return the scales, the slopes and the squared norms of some of a value's blocks."""
    scales = np.frombuffer(value.scales, np.uint8)
    slopes = np.frombuffer(value.packed, np.uint8).reshape(len(scales), -1)
    return [part[places].tobytes() for part in (scales, slopes, value.squares)]
