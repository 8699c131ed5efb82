"""Sites: their weighted step is that of all rows in one place, and each has its own machines."""

from __future__ import annotations

import json

import pytest
import torch
import yaml

from actors.cluster.autoscaler import request_machines
from actors.membership.messages import GiveUp, Launch, Leave, NodesSeen, ReplicaGone, ReplicaJoined, ScaleRequested
from actors.membership.rebalancing import rebalance
from actors.membership.roster import Membership, NodeView
from actors.protocol.attendance import attendance, with_attendance
from tests.support.configs import inheriting
from tests.support.directions import commit_of
from tests.support.local_run import LocalRun
from tests.support.render import render
from tests.support.tiny_models import SENTENCES, make_model
from zoray.errors import ConfigError
from zoray.ledger.commits import Commit
from zoray.schema import RunConfig
from zoray.schema.traits import Trait


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "keys"),
    [
        ("batch_size", {"optimizer": "adamw", "slope_bits": 8, "adam_epsilon": 1.0}),
        ("batch_size", {"optimizer": "muon", "bytes_per_step": 400}),
        ("per_direction_batch_size", {"method": "fzoo", "directions": 8, "epsilon": 0.01}),
    ],
)
def test_steps_equal_those_on_all_rows_in_one_place(size, keys, tmp_path, monkeypatch):
    # The gradient of two rows has a low rank, and Muon would blow its rounding noise up.
    monkeypatch.setattr("zoray.step.optimizers.muon.orthogonalize", lambda matrices: matrices)
    rows = {"a": [{"text": SENTENCES[0], "label": 0}], "b": [{"text": SENTENCES[1], "label": 1}] * 3}
    paths = {site: tmp_path / f"{site}.jsonl" for site in rows}
    for site, path in paths.items():
        path.write_text("".join(json.dumps(row) + "\n" for row in rows[site]))
    model = make_model("bert", tmp_path, num_hidden_layers=1, head="base")
    keys = {**keys, "model": str(model), "max_steps": 2, "learning_rate": 1e-4}
    keys |= inheriting(Trait.SEEDED_HEAD)  # a random head on both sides: only pooled rows give a probe
    task = {"kind": "classification", "labels": [0, 1], "max_length": 16}
    sites = {site: {"train": str(path)} for site, path in paths.items()}

    def change(**more):
        run = LocalRun(RunConfig.model_validate(keys | more))
        before = torch.nn.utils.parameters_to_vector(run.model.parameters())
        list(run.steps())
        return torch.nn.utils.parameters_to_vector(run.model.parameters()) - before

    apart = change(task=task, sites=sites, **{size: 1})
    pooled = change(task=task | {"train": list(map(str, paths.values()))}, **{size: 4})
    assert (apart - pooled).norm() < 0.05 * pooled.norm()


@pytest.mark.parametrize("count", [1, 24, 25, 256])
def test_a_commit_records_who_took_part(count):
    sites = [f"s{number}" for number in range(count)]
    for present in (sites, sites[::5], sites[-1:]):
        record = with_attendance(commit_of(0, [1]), sites, present).encode()
        assert attendance(Commit.decode(record, bytes(32)), sites) == present


def test_each_site_has_its_replicas_on_its_own_machines():
    nodes = (NodeView("head", 9), NodeView("x", 9, sites=("a",)), NodeView("y", 1, sites=("b",)))
    members, actions = rebalance(Membership(2, sites=("a", "b", "c")), NodesSeen(nodes, 0.0), 0.0)
    assert actions == (Launch("r0@a", "x"), Launch("r1@a", "x"), Launch("r2@b", "y"))
    assert members.unfilled() == {"b": 1, "c": 2}
    for action in actions:
        members, _ = rebalance(members, ReplicaJoined(action.name), 1.0)
    assert rebalance(members, ScaleRequested(1), 2.0)[1] == (Leave("r1@a"),)


@pytest.mark.parametrize("joins", [True, False])
def test_a_site_whose_replicas_keep_dying_ends_the_run_unless_it_stays_away(joins):
    """Each replica that joins ends the wait for its site, so `site_timeout` would never pass."""
    nodes = (NodeView("x", 1, sites=("a",)), NodeView("y", 1, sites=("b",)))
    members, _ = rebalance(Membership(1, sites=("a", "b")), NodesSeen(nodes, 0.0), 0.0)
    members, _ = rebalance(members, ReplicaJoined("r0@a"), 0.0)
    ends = []
    for now in range(1, 600):
        for name in members.replicas.keys() - {"r0@a"}:
            if joins:
                members, _ = rebalance(members, ReplicaJoined(name), now)
            members, actions = rebalance(members, ReplicaGone(name, "a segmentation fault", fault=True), now)
            ends += [action.text for action in actions if isinstance(action, GiveUp)]
        members, _ = rebalance(members, NodesSeen(nodes, now), now)
    assert members.launched > 10
    assert ["site b" in text and "a segmentation fault" in text for text in ends] == [True] * joins


def test_the_autoscaler_is_asked_for_machines_of_the_right_site(monkeypatch):
    asked = {}
    monkeypatch.setattr(
        "actors.cluster.autoscaler._in_use", lambda *_: [({}, {}), ({"zoray.io/site": "a"}, {"CPU": 1.0})]
    )
    monkeypatch.setattr("ray.autoscaler.sdk.request_resources", asked.update)
    assert request_machines({"CPU": 2.0}, ["b"], ()) is None
    assert asked["bundles"] == [{"CPU": 2}, {"CPU": 1}]
    assert asked["bundle_label_selectors"] == [{"zoray.io/site": "b"}, {"zoray.io/site": "a"}]


@pytest.mark.slow
def test_only_a_sites_own_pods_have_its_volume_and_its_keys(tmp_path):
    sites = {"a": {"train": "/site/a.csv"}, "b": {"train": "s3://b/b.csv"}}
    path = tmp_path / "run.yaml"
    path.write_text(
        yaml.safe_dump({"model": "/zoray/m", "task": {"kind": "causal_lm"}, "sites": sites, "max_steps": 6})
    )
    job, keys = render(str(path), "replicas=3")
    cluster = job["spec"]["rayClusterSpec"]
    for site, group in zip(sites, cluster["workerGroupSpecs"], strict=True):
        pod = group["template"]["spec"]
        assert group["labels"] == pod["nodeSelector"] == {"zoray.io/site": site} and group["maxReplicas"] == 3 + 1
        assert str(job).count(f"zoray-site-{site}") == str(pod).count(f"zoray-site-{site}") > 0
        assert ("zoray-site" in str(pod["volumes"])) == (site == "a")
    assert RunConfig.model_validate(keys).at_site("a").task.train == "/site/a.csv"
    for word, where in (("--plain", "--plain"), ("sites.a.eval=/zoray/a.csv", "sites.a")):
        with pytest.raises(ConfigError, match=where):
            render(str(path), word)
