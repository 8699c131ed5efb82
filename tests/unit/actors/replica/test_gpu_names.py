"""A GPU's name outlives its process and its pod."""

import pytest

from actors.replica import gpu_names

ALIKE = "0, GPU-8f3a1c2e-0000-4000-8000-000000000000, NVIDIA L4\n1, GPU-11112222-0000-4000-8000-000000000000, NVIDIA L4"
UNLIKE = ALIKE.removesuffix("L4") + "A100"
OFF_THE_BUS = "Unable to determine the device handle for GPU0000:3B:00.0: Unknown Error"


@pytest.mark.parametrize(
    ("listed", "order", "ids", "names"),
    [
        (ALIKE, "", [1], ["GPU-11112222"]),
        (ALIKE, "", ["0", "1"], ["GPU-8f3a1c2e", "GPU-11112222"]),
        (UNLIKE, "", [1], ["gpu1"]),
        (UNLIKE, "PCI_BUS_ID", [1], ["GPU-11112222"]),
        (OFF_THE_BUS, "", [0], ["gpu0"]),
        (None, "", [3], ["gpu3"]),
        (None, "", ["GPU-8f3a1c2e-0000-4000-8000-000000000000"], ["GPU-8f3a1c2e"]),
    ],
)
def test_a_gpu_has_its_uuid_if_the_driver_tells_which_it_is(listed, order, ids, names, tmp_path, monkeypatch, caplog):
    if listed is not None:
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho '{listed}'\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_DEVICE_ORDER", order)
    monkeypatch.setattr(gpu_names.ray, "get_gpu_ids", lambda: ids)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert gpu_names.own_gpu_names() == names and not caplog.text
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "in a pod")
    assert gpu_names.own_gpu_names() == names and ("PATH" in caplog.text) == names[0].startswith("gpu")
