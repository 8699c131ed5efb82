"""A script: the command `ray`, whose head starts neither the dashboard's API server nor the server of Ray Client.

A plain run uses neither. They would hold up its start and listen on the network, and no option turns them off.
"""

from __future__ import annotations

import gc


def main() -> None:
    """Run `ray` with this script's arguments."""
    gc.disable()  # it would walk the modules again and again while they are imported
    import zoray.own_process  # noqa: F401 (the volume on a pod's PYTHONPATH may have an `actors/` too)

    # isort: split
    from ray.scripts import scripts

    from actors.cluster.ray_private import without_api_server, without_client_server

    gc.freeze()
    gc.enable()
    with without_api_server(), without_client_server():
        scripts.main()  # type: ignore[no-untyped-call]


if __name__ == "__main__":
    main()
