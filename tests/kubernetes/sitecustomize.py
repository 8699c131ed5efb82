"""Lies on the tests' volume, which is on the PYTHONPATH of all pods."""

import os
import socket
import time
from importlib.machinery import SourceFileLoader

_exec_module = SourceFileLoader.exec_module
_fsync = os.fsync


def exec_module(loader, module):
    """Ray finds its own address by looking up the route to a public DNS server. Here it looks up that to its pod."""
    _exec_module(loader, module)
    if module.__name__ == "ray._common.network_utils":
        find = module.node_ip_address_from_perspective
        own = socket.gethostbyname(socket.gethostname())
        module.node_ip_address_from_perspective = lambda address=None: find(address or f"{own}:53")
    if module.__name__ == "actors.protocol.state_machine":
        hold_last_step(module)


def hold_last_step(state_machine):
    """While the file `slow` exists, the run does not end, however long its test takes."""
    decide = state_machine.decide

    def decide_unless_held(state, now, actions):
        if not (state.may_be_last and os.path.exists("/zoray/slow")):
            decide(state, now, actions)

    state_machine.decide = decide_unless_held


def fsync(descriptor):
    """While the file `slow` exists, a commit takes long, which leaves the CPUs to pods that start."""
    if os.path.exists("/zoray/slow") and os.readlink(f"/proc/self/fd/{descriptor}").endswith("commits.bin"):
        time.sleep(2.0)
    _fsync(descriptor)


SourceFileLoader.exec_module = exec_module
os.fsync = fsync
