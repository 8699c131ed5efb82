"""Without `max_batch_size`, growth stops by itself."""

from dataclasses import replace

import pytest

from zoray.schema.plan import ExamplePlan
from zoray.step.pacing.pace import Pacing

PACING = Pacing(ExamplePlan(batch_size=16, pass_size=4), 1500, grow="replicas", useful_size=10**6)


def sizes(pacing, workers=lambda progress: 1, share=0.0):
    result = []
    pace = None
    while (stride := pacing.stride(len(result), pace, workers(pace.progress if pace else len(result)))).extent.size:
        result.append(stride.extent.size)
        pace = stride.recorded(stride.end(share, stride.extent.size // 4))
    return result


@pytest.mark.parametrize("grow", ["replicas", "noise"])
@pytest.mark.parametrize("counts_examples", [False, True])
def test_a_run_keeps_enough_steps_whatever_its_replicas(grow, counts_examples):
    pacing = replace(PACING, grow=grow, counts_examples=counts_examples)
    assert 150 <= len(sizes(pacing, lambda _: 1000)) < 250
    assert len(sizes(replace(pacing, max_batch_size=4096), lambda _: 1000)) < 100


def test_a_batch_that_has_grown_stays_until_the_end():
    assert set(sizes(PACING, lambda _: 1000)[1:]) == {160}


def test_near_the_end_it_grows_only_as_far_as_leaves_twenty_steps():
    assert sizes(PACING, lambda progress: 1000 if progress >= 1440 else 1)[1440:] == [48] * 20


def test_growth_by_noise_keeps_a_run_of_epochs_far_below_the_noise_scale():
    pacing = replace(PACING, grow="noise", counts_examples=True)
    share = 4 / (4 + 200)  # of a noise scale of 200 examples
    assert max(sizes(pacing, share=share)) == 64
    assert max(sizes(replace(pacing, max_batch_size=4096), share=share)) == 128


def test_a_first_batch_of_one_pass_gets_a_second_with_which_the_noise_is_measured():
    pacing = Pacing(ExamplePlan(batch_size=4, pass_size=4), 1500, grow="replicas", counts_examples=True)
    assert pacing.stride(1, None, workers=8).extent.size == 8


def test_a_schedule_is_not_limited():
    assert replace(PACING, later_sizes=((1, 640),)).stride(1, None, workers=1000).extent.size == 640
