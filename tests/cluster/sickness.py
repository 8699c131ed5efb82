"""Makes the replicas on a machine sick. Ray calls `install` in each worker.

A file `WHO.WHAT` in the folder `sick`, beside the file that holds the run, is a switch:

- WHO is a host name, `any` for the first process that comes by, or `first` for that process's node from then on.
- WHAT is `load`, `pass` or `snapshot`.
- Its text is `stop` (SIGSTOP), `sleep` (for good), `raise` (a GPU's error), or `full` (a disk's).
"""

import errno
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from tests.support import hold


def switch(cluster, name, action):
    (cluster.folder / "sick").mkdir(exist_ok=True)
    (cluster.folder / "draft").write_text(action)
    (cluster.folder / "draft").rename(cluster.folder / "sick" / name)


def install():
    hold.install()
    from actors.replica.actor import ReplicaActor
    from actors.replica.joined import JoinedReplica

    load = ReplicaActor.load
    run_item = JoinedReplica.run_item

    def sick_load(self, *arguments):
        _obey("load")
        return load(self, *arguments)

    def sick_item(self, item, *arguments):
        _obey(item.kind.name.lower())
        return run_item(self, item, *arguments)

    ReplicaActor.load = sick_load
    JoinedReplica.run_item = sick_item


def _obey(what):
    import ray

    from zoray.errors import ResourceError

    folder = Path(os.environ["ZORAY_TEST_HOLD"]).with_name("sick")
    node = ray.get_runtime_context().get_node_id()
    for anybody, own in (("any", os.getpid()), ("first", node)):
        with suppress(FileNotFoundError):
            (folder / f"{anybody}.{what}").rename(folder / f"{own}.{what}")
    switches = (folder / f"{who}.{what}" for who in (os.uname().nodename, node, os.getpid()))
    match next((path.read_text() for path in switches if path.exists()), ""):
        case "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "sleep":
            time.sleep(3600)
        case "raise":
            raise ResourceError("no GPU is usable") if what == "load" else RuntimeError("CUBLAS_STATUS_INTERNAL_ERROR")
        case "full":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
