"""Repeated passes: how often they come, whom they blame, and how far honest results may differ."""

import math
from dataclasses import replace

import numpy as np
import pytest

from actors.coordinator.settings import protocol_settings
from actors.membership.machine_record import Avoid
from actors.protocol import checks
from actors.protocol import messages as m
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.state import Result, Unchecked
from actors.protocol.state_machine import transition
from actors.protocol.tolerance import Tolerance
from actors.protocol.wire import decode_reply, encode_reply
from tests.support.protocol import of
from tests.support.simulation.model import spsa
from zoray.schema import RunConfig
from zoray.step.codecs.sketches import add_sketches, aggregate
from zoray.step.optimizers.muon import Muon
from zoray.step.recipe import plain_recipe
from zoray.step.records import NO_SLOPE, EncodedGradient, Kind

HONEST = m.PassResult((100,), 0.1, 2.0)


def play(machines, steps, share, liars=(), secret="secret"):
    """Replicas r0, r1, ... on these machines answer in turn, until the run ends or goes back. Returns all actions."""
    settings = Settings(steps, spsa(len(machines)), lambda step: 0.01, check_share=share)
    state, done = initial_state(settings, 0, bytes(32), secret=secret), []
    events = [m.ReplicaReady(f"r{number}", 0, nodes=(node,)) for number, node in enumerate(machines)]
    while events:
        state, actions = transition(state, events.pop(0), 0.0)
        done += actions
        for action in actions:
            if isinstance(action, m.AppendCommit):
                events.append(m.CommitDurable(action.commit.step))
            elif isinstance(action, m.Assign):
                (item,) = action.items
                result = replace(HONEST, slopes=(-100,)) if action.replica in liars else HONEST
                events.append(m.Reply(action.replica, item, result if item.kind is Kind.PASS else m.DigestValue(1)))
    return state, done


def play_alike(platforms, result_of):
    """Check each of four steps, on machines of these platforms. Return the convicted replicas, and the warnings."""
    settings = Settings(4, spsa(len(platforms)), lambda step: 0.01, check_share=1.0, is_repeatable=True)
    state = initial_state(settings, 0, bytes(32))
    done = []
    events = [m.ReplicaReady(str(n), 0, nodes=(str(n),), platform=kind) for n, kind in enumerate(platforms)]
    while events:
        state, actions = transition(state, events.pop(0), 0.0)
        done += actions
        events += [m.CommitDurable(action.commit.step) for action in of(m.AppendCommit, actions)]
        for action in of(m.Assign, actions):
            (item,) = action.items
            result = result_of(int(action.replica)) if item.kind is Kind.PASS else m.DigestValue(1)
            events.append(decode_reply(action.replica, item, encode_reply(m.Reply(action.replica, item, result))))
    return [int(action.replica) for action in of(m.Release, done) if action.fault], of(m.Warn, done)


@pytest.mark.parametrize(
    ("platforms", "is_split", "convicted"), [("aaa", False, [2]), ("aab", False, []), ("aaa", True, [])]
)
def test_bits_count_only_among_like_machines_and_whole_passes(platforms, is_split, convicted):
    odd = replace(HONEST, scale=0.102, is_split=is_split)
    found, warnings = play_alike(platforms, lambda number: odd if number == 2 else HONEST)
    assert found == convicted and bool(warnings) == bool(convicted)


@pytest.mark.parametrize("platforms", ["aa", "aaaa"])
def test_like_machines_that_do_not_repeat_each_other_get_the_tolerance_and_one_warning(platforms):
    convicted, warnings = play_alike(platforms, lambda number: replace(HONEST, scale=0.1 + number / 10_000))
    assert not convicted and len(warnings) == 1


@pytest.mark.parametrize(("given", "shares"), [(None, (0.03, 0.01)), (0.5, (0.5, None))])
def test_only_a_runs_own_replicas_get_the_smaller_default_share(given, shares):
    keys = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "max_steps": 1, "method": "mezo"}
    config = RunConfig.model_validate({**keys, "learning_rate": 0.1, "check_share": given})
    settings = protocol_settings(config, 0, {})
    assert (settings.check_share, settings.trusted_check_share) == shares


def test_a_good_neighbor_does_not_clear_a_replica_whose_vote_is_still_open():
    state = initial_state(Settings(9, spsa(2), lambda step: 0.01), 0, bytes(32))
    state.machines = dict.fromkeys(["good", "just left"], ("a",))
    state.unchecked = dict.fromkeys(["good", "just left", "long gone"], Unchecked(0, ("a",)))
    state.cleared = frozenset(["good"])
    checks._clear(state)
    assert list(state.unchecked) == ["just left"]


def test_a_replica_that_is_right_in_one_vote_and_wrong_in_another_loses_all_its_unchecked_steps():
    """With a delay, its own pass may be from before its fault, and only the pass that it repeats shows that."""
    state = initial_state(Settings(9, spsa(2), lambda step: 0.01, check_share=1.0, delay=1), 5, bytes(32))
    for name in "abc":
        state, _ = transition(state, m.ReplicaReady(name, 5, nodes=(name,), proven=True), 0.0)
    state.unchecked = {name: Unchecked(2, (name,)) for name in "abc"}
    own, other = m.Item(Kind.PASS, 5, 0), m.Item(Kind.PASS, 5, 1)
    state.results = {own: Result("a", HONEST), other: Result("b", HONEST)}
    wrong = Result("a", replace(HONEST, slopes=(-100,)))
    state.votes = {
        own: (state.results[own], Result("c", HONEST)),
        other: (state.results[other], wrong, Result("c", HONEST)),
    }
    state.asked = {own: ("c",), other: ("a", "c")}
    state.checked = True
    _, actions = transition(state, m.Tick(), 0.0)
    assert of(m.Rewind, actions) == [m.Rewind(2)]


def checked_steps(actions):
    records = [action.record for action in actions if isinstance(action, m.Report)]
    before = [0, *(record.counters.checks for record in records)]
    return [record.step for record, checks in zip(records, before, strict=False) if record.counters.checks > checks]


@pytest.mark.slow
def test_checks_take_their_share_of_the_time_at_steps_that_only_the_secret_tells():
    steps = checked_steps(play("ab", 2000, 0.03)[1])
    gaps = np.diff(steps)
    assert 0.026 < len(steps) / 2000 < 0.034 and gaps.max() <= 50 and gaps.min() < 15 and steps[-1] == 1999
    assert checked_steps(play("ab", 200, 0.03, secret="other")[1])[:3] != steps[:3]


def test_a_liar_is_outvoted_and_its_machine_and_its_steps_are_given_up():
    state, actions = play("abcd", 100, 0.03, liars={"r2"})
    assert state.step <= 50 and state.counters.wrong_slopes == 1
    assert Avoid(("c",)) in actions and m.Rewind(0) in actions
    assert [action.replica for action in actions if isinstance(action, m.Release) and action.fault] == ["r2"]


def test_replicas_of_one_faulty_machine_do_not_vouch_for_each_other():
    state, actions = play("aaabc", 100, 0.1, liars={"r0", "r1", "r2"})
    assert [action.nodes for action in actions if isinstance(action, Avoid)] == [("a",)]
    state, actions = play("aaab", 30, 0.1, liars={"r0", "r1", "r2"})
    assert state.counters.undecided and not state.counters.wrong_slopes


def test_the_only_machine_is_not_avoided():
    state, actions = play("aaaa", 100, 0.1, liars={"r1"})
    assert state.counters.wrong_slopes == 1 and not any(isinstance(action, Avoid) for action in actions)


def sketches(values, targets=4):
    scale = np.abs(values).max() / 127
    return EncodedGradient(targets, np.float32([scale]).tobytes(), np.rint(values / scale).astype(np.int8).tobytes())


@pytest.mark.parametrize(("bits", "epsilon", "error"), [(32, 1e-3, 0.01), (16, 3e-3, 0.15)])
def test_rounding_is_tolerated_and_wrong_results_are_not(bits, epsilon, error):
    values = np.random.default_rng(0).normal(size=(2, 64))
    codec = plain_recipe(Muon(), 1, 64_000).for_ledger({"sketches": [[8, 8, 1.0]]}).codec
    tolerance = Tolerance(bits, epsilon, codec.decoder)
    scalar, backward = m.PassResult((127, -50), 1.0, 2.0), m.PassResult((), 0.0, 2.0, sketches=sketches(values[0]))
    assert tolerance.is_telling(scalar) and tolerance.is_telling(backward)
    assert tolerance.agree(scalar, replace(scalar, scale=1 + error))
    assert tolerance.agree(backward, replace(backward, sketches=sketches(values[0] + error * values[1])))
    wrong = [{"slopes": (-127, 50)}, {"slopes": (0, 0)}, {"scale": 3.0}, {"scale": math.inf}, {"loss": 3.0}]
    for change in [*wrong, {"slopes": (127, NO_SLOPE)}, {"curvature": 1.0}]:
        assert not tolerance.agree(scalar, replace(scalar, **change)), change
    for other in (sketches(-values[0]), sketches(values[1]), sketches(values[0], 5), EncodedGradient(0, b"", b"")):
        assert not tolerance.agree(backward, replace(backward, sketches=other))


def test_slopes_within_rounding_of_zero_clear_nobody():
    assert not Tolerance().is_telling(m.PassResult((127, 3), 1e-5, 2.0))


def test_the_sum_of_passes_is_that_of_their_values():
    passes = [
        sketches(values * 3.0**index) for index, values in enumerate(np.random.default_rng(0).normal(size=(5, 6)))
    ]
    exact = sum(np.frombuffer(one.scales, "<f4") * np.frombuffer(one.slopes, np.int8).astype(float) for one in passes)
    np.testing.assert_allclose(add_sketches(passes * 9, [(2, 3)]), 9 * exact, atol=2e-3 * np.abs(exact).max())


@pytest.mark.parametrize("how", ["trimmed_mean", "median"])
def test_one_bad_pass_cannot_wreck_a_robust_step(how):
    rng = np.random.default_rng(0)
    gradient = rng.normal(size=64)
    good = [sketches(targets * (gradient + 0.1 * rng.normal(size=64)), targets) for targets in (2, 4, 8)]
    passes = [*good, sketches(-1e6 * gradient)]
    robust = aggregate(passes, [(8, 8)], how)
    assert np.linalg.norm(robust.summed - 18 * gradient) < 0.15 * np.linalg.norm(18 * gradient)
    assert robust.outliers == 1 and aggregate(good, [(8, 8)], how).outliers == 0
    assert aggregate(passes, [(8, 8)]).summed @ gradient < 0
