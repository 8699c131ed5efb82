"""A stand-in for a write to a full disk."""

import errno
import os


def full(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
