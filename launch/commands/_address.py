"""Sends a command to the head of a cluster when `--address` or `RAY_ADDRESS` names a job server."""

from __future__ import annotations

import os


def job_server(address: str | None) -> str | None:
    """Return `address`, or else RAY_ADDRESS if that names a job server."""
    default = os.environ.get("RAY_ADDRESS", "")
    return address or (default if default.startswith(("http://", "https://")) else None)


def on_cluster(address: str | None, output_dir: str, command: str, run: str, *words: str) -> bool:
    """Run a command on the head of a cluster if there is an address, and return whether there is."""
    if server := job_server(address):
        from launch.jobs.remote import run_on_head

        run_on_head(server, command, run, *words, output_dir=output_dir)
    return server is not None
