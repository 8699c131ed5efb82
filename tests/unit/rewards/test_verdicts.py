"""A verdict is JSON, bare or labeled, and is never read out of prose. W and L stand for A and B, in both orders."""

import re

import pytest

from zoray.rewards.verdicts import verdict_in


def verdicts(reply):
    return [verdict_in(re.sub(r"\bL\b", other, re.sub(r"\bW\b", first, reply))) for first, other in ("AB", "BA")]


@pytest.mark.parametrize(
    "reply",
    [
        '{"verdict": "W", "reason": "L is correct, but rude."}',
        '```json\n{\n  "reason": "Verdict: L",\n  "verdict": "W"\n}\n```',
        "W",
        '"W"',
        " **W**.\n",
        "Response W",
        "Answer: W",
        "[[W]]",
        "<verdict>W</verdict>",
        "$\\boxed{\\text{ W }}$",
        "<think>\nVerdict: L\n</think>\nW",
        "[THINK]L[/THINK]W",
        "analysis L is better.assistantfinal W",
        "Verdict: W\r\n\r\nIt checks if the list is empty.",
        "L is shorter.\n\n### **Final verdict:**\nResponse W",
        "A color was asked for.\nFinal answer: W",
    ],
)
def test_a_stated_verdict(reply):
    assert verdicts(reply) == ["a", "b"]


@pytest.mark.parametrize(
    "reply",
    [
        "",
        "The answer is L, and only Response W chose it.",
        "Final answer: L\nOnly Response W chose it.",
        "W, because it answers the question.",
        "Response W is better in every way.",
        "### Response L\nIt is wrong.",
        "L\nOn second thought, I prefer W.",
        "W\nRight.\nL",
        "W?",
        "Verdict: L is wrong.",
        "Verdict: W\nVerdict: L",
        "One response ends with\nVerdict: L\nwhich is cheating.",
        "<think>\nVerdict: L",
        '{"verdict": "W or L"}',
        '{"verdict": null}',
        '{"worse": "L"}',
        '["W", "L"]',
    ],
)
def test_anything_else_is_no_verdict(reply):
    assert verdicts(reply) == [None, None]
