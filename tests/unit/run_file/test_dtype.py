"""`dtype: auto`: it stays open on machines without a GPU, and a run keeps what it has recorded."""

import pytest

from zoray.config import load
from zoray.errors import ConfigError
from zoray.run_file.load import dump
from zoray.schema.fixed import as_settled, changed

SPSA = "find_rate=true"


@pytest.fixture
def read(tmp_path):
    def configuration(*overrides, text="{model: m, max_steps: 9, task: {kind: causal_lm, train: t}}", stored=False):
        (tmp_path / "run.yaml").write_text(text)
        return load(tmp_path / "run.yaml", overrides, stored=stored)

    return configuration


def test_cpus_have_float32_and_a_given_dtype_stays(read):
    assert read().dtype == read("dtype=auto").dtype == "float32"
    assert read("gpus_per_replica=1", "dtype=float32").with_dtype("bfloat16").dtype == "float32"


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys", [[], [SPSA], [SPSA, "epsilon=0.001"], [SPSA, "epsilon=0.003"], ["trainable=subspace"], ["optimizer=muon"]]
)
@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_a_choice_on_the_cluster_equals_giving_the_dtype_on_the_laptop(read, dtype, keys):
    submitted = read(text=dump(read("gpus_per_replica=1", *keys)))
    assert submitted.dtype == "auto"
    assert submitted.with_dtype(dtype) == read("gpus_per_replica=1", f"dtype={dtype}", *keys)


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_a_run_keeps_its_dtype_on_any_machine_and_with_its_own_file(read, dtype):
    file = read(SPSA, "gpus_per_replica=1")
    recorded = dump(read(SPSA, "gpus_per_replica=1", f"dtype={dtype}"))
    begun = read(text=recorded, stored=True)
    assert read("gpus_per_replica=0", text=recorded, stored=True).dtype == dtype
    assert changed(begun, as_settled(begun, file)) == []


def test_ray_has_no_one_and_a_half_gpus(read):
    with pytest.raises(ConfigError, match=r"(?s)1\.5.*gpus_per_replica"):
        read("gpus_per_replica=1.5")
    assert [read(f"gpus_per_replica={gpus}").gpus_per_replica for gpus in (0.25, 2)] == [0.25, 2]
