"""What a replica makes of its GPU and driver. There is no GPU here, so torch's answers about it are given."""

import fcntl
from types import SimpleNamespace

import pytest
import torch

from zoray.errors import ResourceError
from zoray.model.backward.determinism import Determinism
from zoray.step.engines.vllm_server import starting_alone
from zoray.system import devices

T4, A100, V100 = (7, 5), (8, 0), (7, 0)


@pytest.fixture
def machine(monkeypatch):
    def describe(gpu=A100, driver=(13, 0), cuda="13.0"):
        monkeypatch.setattr(torch.version, "cuda", cuda)
        monkeypatch.setattr(devices, "driver_cuda_version", lambda: driver)
        answers = {
            "is_available": True,
            "current_device": 0,
            "get_device_capability": gpu,
            "get_device_properties": SimpleNamespace(major=gpu[0], minor=gpu[1]),
            "get_device_name": "Some GPU",
            "get_arch_list": ["sm_75", "sm_80", "sm_90", "sm_100", "compute_120"],
        }
        for name, answer in answers.items():
            monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)

    return describe


@pytest.mark.parametrize(
    ("keys", "facts"),
    [
        ({"driver": (12, 8)}, ["12.8", "CUDA 13", "580", "cu126", "TORCH_INDEX"]),
        ({"driver": (11, 4), "cuda": "12.6"}, ["11.4", "525"]),
        ({"driver": None}, ["libcuda"]),
        ({"cuda": None}, ["CPUs only", "gpus_per_replica=0"]),
        ({"gpu": V100}, ["7.0", "7.5", "cu126"]),
    ],
)
def test_a_gpu_that_torch_cannot_use_is_refused_with_what_to_do(machine, keys, facts):
    machine(**keys)
    with pytest.raises(ResourceError) as caught:
        devices.prepare_gpu("float32")
    assert [fact for fact in facts if fact not in str(caught.value)] == []


@pytest.mark.parametrize(
    ("gpu", "needs_16_bits", "dtype"),
    [(A100, False, "bfloat16"), (A100, True, "bfloat16"), (T4, False, "float32"), (T4, True, "float16")],
)
def test_bfloat16_is_chosen_where_it_exists(machine, gpu, needs_16_bits, dtype):
    machine(gpu, driver=(12, 2), cuda="12.6")  # an older driver of the same major version will do
    assert devices.best_dtype(needs_16_bits) == dtype


@pytest.mark.parametrize(
    ("gpu", "dtype", "warnings"),
    [(T4, "bfloat16", 1), (T4, "float32", 1), (T4, "float16", 0), (A100, "bfloat16", 0), (A100, "float32", 0)],
)
def test_a_gpu_without_the_runs_dtype_joins_with_a_warning(machine, caplog, gpu, dtype, warnings):
    machine(gpu)
    devices.prepare_gpu(dtype)
    assert len(caplog.messages) == warnings
    assert all("dtype: float16" in message for message in caplog.messages)


@pytest.mark.parametrize(
    ("error", "is_memory", "is_device"),
    [
        (torch.OutOfMemoryError("Tried to allocate 2.00 GiB"), True, True),
        (torch.AcceleratorError("CUDA error: out of memory\nCUDA kernel errors might be reported later"), True, True),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), True, True),
        (RuntimeError("Triton Error [CUDA]: out of memory"), True, True),
        (torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered"), False, True),
        (RuntimeError("mat1 and mat2 shapes cannot be multiplied"), False, False),
        (ValueError("the prompt is 'out of memory'"), False, False),
    ],
)
def test_errors_of_the_device_are_told_from_those_of_a_model(error, is_memory, is_device):
    assert (devices.out_of_memory(error), devices.device_failed(error)) == (is_memory, is_device)


def test_attention_needs_no_plan_for_each_width(machine):
    machine(A100)
    torch.backends.cuda.enable_cudnn_sdp(True)
    devices.prepare_gpu("bfloat16")
    assert not torch.backends.cuda.cudnn_sdp_enabled()


def test_passes_on_a_gpu_are_deterministic_until_torch_refuses(caplog):
    modes = []

    def refused_operation():
        modes.append(torch.are_deterministic_algorithms_enabled())
        return torch.zeros(1).put_(torch.tensor([0]), torch.ones(1))

    determinism = Determinism()
    gpu = torch.device("cuda")
    assert determinism.run(gpu, torch.get_deterministic_debug_mode) == 2
    assert [determinism.run(gpu, refused_operation) for _ in range(2)] == [1, 1]
    assert modes == [True, False, False]
    assert len(caplog.messages) == 1 and "put_" in caplog.text


def test_servers_that_share_a_gpu_start_in_turn(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    with starting_alone(0.5):
        (lock,) = tmp_path.iterdir()
        with lock.open() as file, pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
        with starting_alone(0.5):
            assert len(list(tmp_path.iterdir())) == 2
    with lock.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
