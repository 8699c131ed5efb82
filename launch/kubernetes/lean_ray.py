"""A script: the command `ray`, whose head starts neither the dashboard's API server nor the server of Ray Client.

A plain run uses neither. They would hold up its start and listen on the network, and no option turns them off.
"""

from __future__ import annotations

import gc
from typing import Any


def _start_nothing(node: Any, **_: object) -> None:
    node._webui_url = ""  # what Ray sets when there is no dashboard


def main() -> None:
    """Run `ray` with this script's arguments."""
    gc.disable()  # it would walk the modules again and again while they are imported
    from unittest.mock import patch

    from ray._private.node import Node
    from ray.scripts import scripts

    gc.freeze()
    gc.enable()
    with patch.multiple(Node, start_api_server=_start_nothing, start_ray_client_server=_start_nothing):
        scripts.main()  # type: ignore[no-untyped-call]


if __name__ == "__main__":
    main()
