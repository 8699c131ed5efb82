"""Runs of AdamW that can be compared with torch's: their weights, and a codec that does not round."""

import numpy as np
import torch

from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from zoray.run_file.load import load
from zoray.step.codecs.columns import Columns, Encoded
from zoray.step.codecs.rounding import Rounding

UNEVEN_ROWS = {"prompt": "the", "max_length": 24}


def local_run(folder, model="llama", **keys):
    return LocalRun(load(write_config(folder, model, **{"optimizer": "adamw", "task": UNEVEN_ROWS, **keys})))


def trained(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def flat(model):
    return torch.cat([parameter.detach().reshape(-1) for parameter in trained(model)])


def packed(rounding, values, rotation):
    """Return the scales and the slopes that a replica makes of an array."""
    return rounding.split(rounding.pack(torch.from_numpy(values), torch.from_numpy(rotation.matrix), rotation.length))


class Unrounded(Rounding):
    """Sends each slope as a float32."""

    block_bytes = 4 * 128

    def pack(self, blocks, matrix, length):
        slopes = (blocks @ matrix / length).contiguous().view(-1).view(torch.uint8)
        return torch.cat([torch.zeros(len(blocks), dtype=torch.uint8), slopes])

    def unpack(self, scales, slopes, device):
        values = np.frombuffer(slopes, np.float32).reshape(len(scales), -1)
        return torch.tensor(values), torch.ones(len(scales), 1)


class UnroundedColumns(Columns):
    """The same on the coordinator."""

    def levels(self, sketches, blocks):
        return np.frombuffer(sketches.slopes, np.float32).reshape(self.blocks, -1)[blocks].T

    def units(self, sketches):
        return np.ones(self.blocks, np.float32)

    def encode(self, values, rotation):
        return Encoded(*packed(Unrounded(self.bits), values.T, rotation), np.square(values).sum(0))
