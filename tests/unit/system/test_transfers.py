"""A host copy is used only while it has its tensor's values."""

import torch

from zoray.system.transfers import are_equal, host_copy, on_host, with_host_copy


def test_a_tensor_that_is_changed_in_place_loses_its_host_copy():
    copy = torch.tensor([1, 2, 3])
    tensor = with_host_copy(copy.clone(), copy)
    other = with_host_copy(copy.clone(), copy)
    assert on_host(tensor) is copy and are_equal(tensor, other)
    tensor[1:][0] = -100
    assert host_copy(tensor) is None and not are_equal(tensor, other)
    assert on_host(tensor).tolist() == [1, -100, 3]


def test_a_tensor_of_inference_mode_gets_none():
    with torch.inference_mode():
        assert host_copy(with_host_copy(torch.ones(2), torch.ones(2))) is None
