"""A judge's verdict may come with reasons, and is never read against them. W is the response that is named first."""

import re

import pytest

from zoray._verdicts import verdict_in


def verdicts(reply):
    return [verdict_in(re.sub(r"\bL\b", other, re.sub(r"\bW\b", first, reply))) for first, other in ("AB", "BA")]


@pytest.mark.parametrize(
    "reply",
    [
        "Response W is better in every way.",
        "W is better because it is correct, whereas L is wrong.",
        "W is better because it says 4, whereas L says 5.",
        "W is better than L because it has no errors, whereas L does not answer.",
        "W is better, although L is more concise.",
        "W is better: both are short, but L is wrong.",
        "W is the better choice.",
        "W is better at following the instructions.",
        "W is better here.",
        "W is better (more accurate).",
        "W is better - it names a color.",
        "Response W is better for two reasons:\n1. It is correct.\n2. Response L is vague.",
        "Both name a city.\nW is better because it is correct, whereas L is wrong.",
        "Both name a city.\nResponse W is better in this case.",
        "Response W\n\nIt is more accurate than Response L, and follows the instructions.",
        "Response W\n\nIt gives the right answer and does not add anything.",
        "**Response W**\n\nResponse W correctly names Paris, while Response L says Lyon.",
        "Response W\n\nResponse L contains an error. Response W shows each step.",
        "Response W\n\nIt is correct. However, Response L misses the point.",
        "Response W\n\nUnlike Response L, it answers the question.",
        "Response W\n\nThe other one is off topic.",
    ],
)
def test_a_verdict_with_reasons(reply):
    assert verdicts(reply) == ["a", "b"]


@pytest.mark.parametrize(
    "reply",
    [
        "W is better in style, whereas L is correct.",
        "W is better in style, although L has the facts.",
        "W is better at spelling. L has the facts.",
        "W is better in some ways.",
        "W is better in no way.",
        "W is hardly better.",
        "W is better if you like it short.",
        "W is better because it is short, but it is wrong.",
        "W is better because it is short. However, L has the facts.",
        "W is better because it is short, whereas L is better because it is right.",
        "W is better. Actually, no: L.",
        "W is better in tone. Final answer: L",
        "L is correct.\nW is better in tone.",
        "Response W\n\nIt is wrong.",
        "Response W\n\nA wrong answer.",
        "Response W\n\nIt is clear, but says 5.",
        "Response W\n\nIt is clear. It does not name a color.",
        "Response W\n\nIt is less accurate than Response L.",
        "Response W\n\nIt says 5. Response L says 4.",
        "Response W\n\nIt is clear. Response L is more accurate.",
        "Response W\n\nIt is clear. Response L nails it.",
        "Response W\n\nIt is good.\n\nResponse L\n\nIt is flawless.",
    ],
)
def test_a_doubt_is_no_verdict(reply):
    assert verdicts(reply) == [None, None]
