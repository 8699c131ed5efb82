"""No bytes that a replica sends can raise an error in the coordinator, and those that do not fit cost the replica."""

from __future__ import annotations

import math
import random
import struct
from collections import Counter
from dataclasses import replace

import pytest

from actors.metrics.exporter import Exporter
from actors.metrics.journal import Journal
from actors.metrics.trackers import Trackers
from actors.protocol import messages as m
from actors.protocol.attendance import Sites
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.state_machine import transition
from actors.protocol.tolerance import Tolerance
from actors.protocol.wire import decode_reply, encode_reply
from tests.support.journal import CONFIG
from tests.support.protocol import of
from tests.support.simulation.model import spsa
from zoray.errors import RunError
from zoray.ledger.evaluation import Evaluation
from zoray.run.folder import RunFolder
from zoray.spsa.methods import METHODS
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.gradients.hybrid import HybridCodec, HybridOptimizer
from zoray.step.gradients.losses import Likelihood
from zoray.step.gradients.policy_gradient import PolicyGradient
from zoray.step.gradients.private import PrivateCodec
from zoray.step.optimizers.adamw import AdamW
from zoray.step.optimizers.muon import Muon
from zoray.step.recipe import plain_recipe
from zoray.step.records import NOT_FINITE, EncodedGradient, Kind, PassResult
from zoray.step.step import Committer


def backprop(optimizer, aggregation="mean", loss=None):
    """Return the committer of three backward passes, on two matrices."""
    recipe = replace(
        plain_recipe(optimizer, 3, 64_000), codec=optimizer.make_codec(64_000, aggregation, loss or Likelihood())
    )
    return Committer(recipe.for_ledger({"sketches": [[2, 3, 1.0], [20, 10, 1.0]]}))


def with_stages(committer, **stages):
    return Committer(replace(committer.recipe, **stages))


SLOPES = PassResult((5, -7), 0.01, 2.0, 0.1, 3.0)
SKETCHES = PassResult((), 0.0, 2.0, sketches=EncodedGradient(4, struct.pack("<2f", 0.1, 0.2), bytes(range(206))))
BLOCKS = PassResult((), 0.0, 2.0, sketches=EncodedGradient(4, bytes([80] * 3), bytes(range(96))), gradient_rms=0.5)
ADAMW = backprop(AdamW())
MUON = backprop(Muon())
HYBRID = with_stages(MUON, codec=HybridCodec(MUON.recipe.codec), optimizer=HybridOptimizer(Muon(), 0.01))
RUNS = {
    **{name: (spsa(6, 2, name), SLOPES) for name in METHODS},
    "muon": (MUON, SKETCHES),
    "muon median": (backprop(Muon(), "median"), SKETCHES),
    "hybrid": (HYBRID, replace(SKETCHES, slopes=(5,), scale=0.01, curvature=3.0)),
    "adamw": (ADAMW, BLOCKS),
    "adamw trimmed": (backprop(AdamW(), "trimmed_mean"), BLOCKS),
    "private": (with_stages(ADAMW, codec=PrivateCodec(ADAMW.recipe.codec)), replace(BLOCKS, epsilon=1.5)),
    "rewards": (
        backprop(AdamW(), loss=PolicyGradient(scale_rewards="batch")),
        replace(BLOCKS, spread=0.5, statistics=(8, 40, 1, 30, 1, 0, 99, 2, 16, 8, 1, 0.5, 1, 4, 8)),
    ),
    "sites of spsa": (Sites(spsa(6, 2), {"": 1.0}), SLOPES),
    "sites of muon": (Sites(MUON, {"": 1.0}), SKETCHES),
}
ODD_NUMBERS = (math.nan, math.inf, -math.inf, 0.0, -1.0, 3e38, -3e38, 1e-45)


def play(name, send, journal=None):
    """Play three steps in which `send` gives the bytes of r0's replies. Return the actions."""
    committer, result = RUNS[name]
    recipe = (committer.committer if isinstance(committer, Sites) else committer).recipe
    settings = Settings(3, committer, lambda step: 0.01, eval_steps=1, eval_batches=3, check_share=1.0)
    state = initial_state(replace(settings, tolerance=Tolerance(decoder=recipe.codec.decoder)), 0, bytes(32))
    payloads = {Kind.PASS: result, Kind.EVAL: Evaluation(4.0, 9.0, 2, 1)}
    events = [m.ReplicaReady(f"r{number}", 0, nodes=(str(number),)) for number in range(4)]
    done = []
    while events:
        state, actions = transition(state, events.pop(0), float(len(done)))
        done += actions
        for action in actions:
            if isinstance(action, m.AppendCommit):
                events.append(m.CommitDurable(action.commit.step))
            elif isinstance(action, m.Report) and journal:
                journal.report(action.record)
            elif isinstance(action, m.Assign):
                (item,) = action.items
                reply = m.Reply(action.replica, item, payloads.get(item.kind, m.DigestValue(1)))
                data = send(reply) if action.replica == "r0" else encode_reply(reply)
                try:
                    events.append(decode_reply(action.replica, item, data))
                except RunError as error:  # the fleet ends the replica
                    events.append(m.ReplicaLost(action.replica, error.what))
    return done


def with_other_bytes(rng, reply):
    data = bytearray(encode_reply(reply))
    start = rng.randrange(len(data))
    data[start : start + rng.choice([0, 1, 4, 1000])] = rng.randbytes(rng.choice([0, 1, 4]))
    return bytes(data)


def with_other_fields(rng, reply):
    payload = reply.payload
    number = rng.choice(ODD_NUMBERS)
    if isinstance(payload, Evaluation):
        field = rng.choice(["loss_sum", "square_sum", "score_sum"])
        payload = replace(payload, **{field: number * rng.choice([1, 1e269])}, count=rng.choice([0, 2]))
    elif isinstance(payload, PassResult):
        sketches = payload.sketches or SKETCHES.sketches
        changes = [
            *(
                {field: number}
                for field in ("scale", "loss", "noise", "curvature", "gradient_rms", "spread", "epsilon")
            ),
            *({field: rng.choice(ODD_NUMBERS[:5])} for field in ("apply_seconds", "probe_seconds")),
            {"slopes": (rng.choice([-128, 127]),) * rng.randrange(4)},
            {"statistics": (number,) * rng.randrange(18)},
            {"sketches": None},
            {"sketches": replace(sketches, targets=rng.choice([0, 2**32 - 1]))},
            {"sketches": replace(sketches, scales=rng.choice([b"", b"\xff" * 3, struct.pack("<2f", number, 1)]))},
            {"sketches": replace(sketches, slopes=bytes(rng.choice([0, 1, 64, 97, 207])))},
        ]
        payload = replace(payload, **rng.choice(changes))
    return encode_reply(replace(reply, payload=payload))


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 60), marks=pytest.mark.release)])
@pytest.mark.parametrize("name", RUNS)
def test_no_reply_raises_an_error_or_costs_another_replica(name, seeds, tmp_path):
    (tmp_path / "metrics").mkdir()
    folder = RunFolder(tmp_path)
    exporter = Exporter("r", "m", 3, "backprop")
    journal = Journal(folder, exporter, 3, Trackers(CONFIG, folder), functions=["f"], private=name == "private")
    ends = Counter()
    for seed in seeds:
        rng = random.Random(seed)

        def send(reply, rng=rng):
            damage = rng.choice([with_other_bytes, with_other_fields, with_other_fields, None, None])
            return damage(rng, reply) if damage else encode_reply(reply)

        actions = play(name, send, journal)
        blamed = {release.replica for release in of(m.Release, actions) if release.fault}
        assert blamed <= {"r0"}, seed
        assert of(m.Rewind, actions) or [end.reason for end in of(m.Finish, actions)] == ["done"], seed
        ends["malformed"] += any("malformed" in release.reason for release in of(m.Release, actions))
    journal.close()
    assert ends["malformed"] or len(seeds) < 10


def cut(result, **lengths):
    parts = {name: getattr(result.sketches, name)[:length] for name, length in lengths.items()}
    return replace(result, sketches=replace(result.sketches, **parts))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "result", "defect"),
    [
        ("mezo", replace(SLOPES, slopes=(5,)), "1 slopes for 2 directions"),
        ("mezo", replace(SLOPES, scale=math.nan), "scale"),
        ("mezo", replace(SLOPES, probe_seconds=-1.0), "time"),
        ("mezo", replace(SLOPES, sketches=BLOCKS.sketches), "backward"),
        ("adamw", cut(BLOCKS, slopes=95), "95 bytes of slopes instead of 96"),
        ("adamw", cut(BLOCKS, slopes=0), "0 bytes of slopes"),
        ("adamw", cut(BLOCKS, scales=1), "1 bytes of scales instead of 3"),
        ("adamw", replace(BLOCKS, sketches=replace(BLOCKS.sketches, targets=0)), "without targets"),
        ("adamw", replace(BLOCKS, loss=math.nan), "loss"),
        ("adamw", replace(BLOCKS, sketches=None), "backward"),
        ("muon", cut(SKETCHES, slopes=205), "205 bytes of slopes instead of 206"),
        ("muon", replace(SKETCHES, sketches=replace(SKETCHES.sketches, scales=b"\xff" * 8)), "scale"),
        ("hybrid", SKETCHES, "0 slopes for 1 directions"),
        ("private", BLOCKS, "epsilon"),
        ("rewards", BLOCKS, "deviation"),
        ("sites of spsa", replace(SLOPES, slopes=()), "0 slopes"),
    ],
)
def test_the_sender_of_a_malformed_reply_is_released_and_the_ledger_is_the_same(name, result, defect):
    actions = play(name, lambda r: encode_reply(replace(r, payload=result) if r.item.kind is Kind.PASS else r))
    (release,) = of(m.Release, actions)
    assert (release.replica, release.fault) == ("r0", True) and defect in release.reason
    assert of(m.AppendCommit, actions) == of(m.AppendCommit, play(name, encode_reply))
    assert of(m.Finish, actions)[0].reason == "done"


@pytest.mark.parametrize("result", [NOT_FINITE, cut(BLOCKS, scales=0, slopes=0)])
def test_a_pass_without_a_gradient_is_well_formed(result, monkeypatch):
    monkeypatch.setitem(RUNS, "adamw", (ADAMW, result))
    actions = play("adamw", encode_reply)
    assert len(of(m.AppendCommit, actions)) == 3 and not of(m.Release, actions)


def test_a_codec_of_ones_own_may_send_what_it_likes(monkeypatch):
    class Doubled(ScalarCodec):
        def defect(self, result, members):
            return None

        def combine(self, step, results, shares=()):
            return super().combine(step, [replace(result, slopes=result.slopes[::2]) for result in results])

    monkeypatch.setitem(RUNS, "own", (with_stages(spsa(3), codec=Doubled(3)), SLOPES))
    assert [end.reason for end in of(m.Finish, play("own", encode_reply))] == ["done"]


@pytest.mark.parametrize("sums", [(math.inf, -math.inf), (1e308, 1e308), (1e200, 1e200)])
def test_evaluations_with_extreme_sums_can_be_added_and_shown(sums):
    total = Evaluation.total(Evaluation(value, abs(value), 2, 0, value) for value in sums)
    assert total.count == 4 and not abs(total.loss) < 1e100 and "±" in total.text(CONFIG.task.metric)
