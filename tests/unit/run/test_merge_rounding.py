"""A merged export has the adapter's update: in the run's 16 bits if they can hold it, and otherwise in float32."""

import pytest
import torch
from transformers import AutoModelForCausalLM

from launch.results.export import export
from tests.support.run_builder import build_run


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "dtype"), [(1e-5, torch.float32), (1e-2, torch.bfloat16)])
def test_a_merge_keeps_the_update(rate, dtype, tmp_path, capsys):
    run = build_run(tmp_path, "llama", optimizer="adamw", dtype="bfloat16", learning_rate=rate, max_steps=3)
    export(run.name, str(tmp_path / "out"), None, False, run.output_dir)
    assert ("float32" in capsys.readouterr().err) == (dtype == torch.float32)
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out", dtype="auto")
    assert {parameter.dtype for parameter in merged.parameters()} == {dtype}
    kept = 0.0
    whole = 0.0
    for name, layer in run.model.get_base_model().named_modules():
        if hasattr(layer, "lora_A"):
            update = layer.get_delta_weight("default").float()
            kept += ((merged.get_submodule(name).weight.float() - layer.base_layer.weight.float()) * update).sum()
            whole += update.square().sum()
    assert kept / whole > 0.95
