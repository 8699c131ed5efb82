"""Connects two shards in two network namespaces, whose host names resolve to loopback. It needs root and iproute2.

    python -m tests.support.programs.two_machines NETWORK

NETWORK is an address without its last number, such as 10.77.0. or fd77::.
The namespaces have one link between them, and end with their processes. Rank 0 prints both interfaces for NCCL.
"""

import ctypes
import multiprocessing
import os
import socket
import subprocess
import sys

from zoray.shards.process_group import Rendezvous, Shards, join_process_group

_CLONE_NEWUTS = 0x04000000
_CLONE_NEWNET = 0x40000000


def ip(line):
    subprocess.run(["ip", *line.split()], check=True)


def shard(rank, pipe):
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET | _CLONE_NEWUTS):
        raise PermissionError("this process may not make namespaces")
    socket.sethostname("localhost")
    if rank:
        pipe.send(os.getpid())
        address = pipe.recv()
    else:
        ip(f"link add name link0 type veth peer name link1 netns {pipe.recv()}")
    network = sys.argv[1]
    ip(f"address add {network}{rank + 1}/24 dev link{rank}" + " nodad" * (":" in network))
    ip(f"link set link{rank} up")
    ip("link set lo up")
    if not rank:
        rendezvous = Rendezvous(f"{network}1")
        address = rendezvous.address
        pipe.send(address)
    join_process_group(address, rank, 2, accelerator=False)
    return Shards().from_all(os.environ.get("NCCL_SOCKET_IFNAME"))


def main():
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        os.environ.pop(name, None)
    one_end, other_end = multiprocessing.Pipe()
    other = multiprocessing.get_context("fork").Process(target=shard, args=(1, other_end), daemon=True)
    other.start()
    other_end.close()
    print(*shard(0, one_end))
    other.join()


if __name__ == "__main__":
    main()
