"""One machine stands in for all sites of a run."""

import json

import pytest

from tests.support.ray_recipes import ADAMW
from zoray.ledger.log import Ledger
from zoray.privacy.key import make_key

pytestmark = pytest.mark.slow


@pytest.mark.every(2)
@pytest.mark.parametrize("is_private", [False, True])
def test_the_ledger_describes_each_site_and_no_row_leaves_one(is_private, inputs, launch, tmp_path):
    sites = {}
    for site, count in (("north", 200), ("south", 300)):
        rows = tmp_path / f"{site}.jsonl"
        rows.write_text("".join(json.dumps({"text": f"{site} {row} fine film"}) + "\n" for row in range(count)))
        sites[site] = {"train": str(rows)} | ({} if is_private else {"eval": inputs.base["task"]["eval"]})
    task = {"kind": "causal_lm", "prompt": "the film", "max_length": 16}
    keys = {**ADAMW, "task": task, "sites": sites, "replicas": 1, "max_steps": 2}
    if is_private:
        keys["privacy"] = {"epsilon": 3, "key": make_key(str(tmp_path / "key"))}
    ran = launch(inputs.config(**keys))
    assert ran.finish.reason == "done" and ran.logged("stands in for all sites"), ran.log
    with Ledger.open(ran.folder.ledger) as ledger:
        recorded = ledger.header["sites"]
    assert ["privacy" in recorded[site] for site in sites] == [is_private] * 2
    assert ran.logged("north, south have the same key") == is_private
    if not is_private:
        assert [recorded[site]["rows"] for site in sites] == [200, 300]
        assert [row["count"] for row in ran.folder.rows("evaluations")][-1] == 20
    assert not any(b"fine film" in path.read_bytes() for path in ran.folder.path.rglob("*") if path.is_file())
