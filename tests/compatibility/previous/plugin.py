"""The topmost conftest.py of the release's tests. It applies the plan.json that `tree.py` writes beside it."""

import json

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--unchanged", action="store_true", help="also run the slow tests that today's suite still has")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    plan = json.loads((config.rootpath / "plan.json").read_text())
    unchanged = set() if config.getoption("--unchanged") else set(plan["unchanged"])
    left_out = set()
    for item in items:
        test = item.nodeid.partition("[")[0]
        markers = {marker.name for marker in item.iter_markers()}
        if reason := plan["failures"].get(item.nodeid) or plan["failures"].get(test):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
        elif "gpu" in markers or (test in unchanged and markers & {"slow", "release"}):
            left_out.add(item)
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
