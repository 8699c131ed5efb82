"""The markers `matrix` and `every`, which leave most cases of a long test to `make test-release`."""

from collections import defaultdict

import pytest


def left_to_release(items):
    """Return the collected cases that CI does not run, by the markers of their tests."""
    tests = defaultdict(list)
    for item in items:
        if not item.get_closest_marker("release"):
            tests[item.nodeid.partition("[")[0]].append(item)
    left = []
    for cases in tests.values():
        if cases[0].get_closest_marker("matrix"):
            kept = _each_value_once(cases)
        elif marker := cases[0].get_closest_marker("every"):
            kept = cases[marker.kwargs.get("start", 0) :: marker.args[0]]
        else:
            continue
        left += [case for case in cases if case not in kept]
    return left


def _each_value_once(cases):
    """Return few cases in which each value of each argument occurs, and the values about equally often."""
    values = {case: [(name, repr(value)) for name, value in case.callspec.params.items()] for case in cases}
    uses = {value: 0 for case in cases for value in values[case]}

    def merit(case):
        counts = [uses[value] for value in values[case]]
        return counts.count(0), -sum(counts)

    kept = []
    while 0 in uses.values():
        kept.append(max(cases, key=merit))
        for value in values[kept[-1]]:
            uses[value] += 1
    return kept


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items):
    for item in left_to_release(items):
        item.add_marker(pytest.mark.release)
