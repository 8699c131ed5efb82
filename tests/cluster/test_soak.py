"""The soak of benchmarks/elasticity/soak.py."""

import subprocess

import pytest

from benchmarks.elasticity.soak import soak


@pytest.mark.release
@pytest.mark.timeout(3600)
def test_a_long_run_on_shards_outlasts_kills_freezes_hangs_and_cuts(tmp_path):
    if subprocess.run("unshare --net nft list tables", shell=True, capture_output=True).returncode:
        pytest.skip("network namespaces are not allowed here, or nftables is missing")
    outcome = soak(tmp_path).values
    assert outcome["ledger"] == "identical" and outcome["steps"] >= 500 and not outcome["lost"]
    assert all(outcome[kind] for kind in ("kills", "freezes", "hangs", "cuts"))
