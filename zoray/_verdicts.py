"""Reads which of two responses a language model prefers. A reply that leaves a doubt has no verdict."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

_END_OF_THOUGHT = re.compile(r"</(?:\w+:)?think(?:ing)?>|\[/THINK\]|<\|channel\|>final<\|message\|>|assistantfinal")
_THOUGHT = re.compile(r"<(?:\w+:)?think(?:ing)?>|\[THINK\]|<\|channel\|>analysis")
_MARKUP = re.compile(r"</?(?:answer|verdict)>|\\boxed|\\text|[*`$\"'\[\]{}()<>]")

_NAME = r"(?:response[ _])?(A|B|tie)"
_LABEL = r"(?:(?:final|verdict|answer|winner)\W*)"
_ALONE = re.compile(rf"\W*{_LABEL}*{_NAME}[.! ]*", re.I)
_NOUN = r"(?:one|response|answer|choice|option)"
_IS_BETTER = rf"(?:is (?:(?!hardly|rarely)\w+ly |much |far )?(?:the )?(?:better|best)(?: {_NOUN})?|wins)"
_OVERALL = (
    r"(?= *(?:[.,;:!\u2013\u2014]|- |$)| (?:than|because|since|as|overall|due to|by far|in general"
    r"|in this case|of the two|(?:in|on) (?:every|all) (?:way|respect|aspect|regard|count)s?)\b)"
)
"""What follows a claim about the whole response, as opposed to "better formatted" or "better at spelling"."""
_CLAIM = re.compile(
    rf"(?:\b{_NAME} {_IS_BETTER}"
    rf"|\b(?:better (?:one|response) is|winner is|answer is|prefer|choose):? {_NAME}){_OVERALL}",
    re.I | re.M,
)
_CONCLUSION = re.compile(rf"\W*(?:(?:therefore|thus|so|hence|overall|in conclusion)\W+)?{_LABEL}*(?:the |I )?", re.I)
_DOUBT = re.compile(r"\?|\b(?:but|however|although|though|yet|whereas|unless|if)\b", re.I)
_HEADING = re.compile(rf"\W*{_NAME} *(?:[:.-].*)?", re.I)
_AFTERTHOUGHT = re.compile(
    rf"(?:[.!;]\s+|\b(?:so|thus|therefore|actually|no|wait|I mean|go with|pick)\W+"
    rf"|\b(?:verdict|answer|winner): *){_NAME} *(?:[.!]|$)",
    re.I | re.M,
)

_OPENING = re.compile(
    rf"{_CONCLUSION.pattern}{_NAME} {_IS_BETTER}(?: than (?:response )?[AB]\b)?"
    rf"(?:(?P<overall>{_OVERALL})|(?= (?:here|given|at|in|for|on|with|by|and|more|it|while|whereas|suited|aligned)\b))",
    re.I,
)
_HEDGE = re.compile(r"\?|\b(?:unless|if|depend\w*|at first|second thought|in some|equal\w*|tie|neither)\b", re.I)
_CONCESSION = re.compile(r"\b(?:although|though|despite) [^.,;\n]*", re.I)
_CLAUSE_END = re.compile(r"[.,;:!](?:\s|$)|\n|(?=\b(?:and|but|yet|whereas|while|unlike|because)\b)", re.I)
_QUOTATION = re.compile(r"unlike|(?:whereas|while) .*\b(?:says|claims|states|only|merely|just)\b", re.I)
_SUBJECT = re.compile(
    r"(?P<compared>\b(?:than|to|over) (?:[Rr]esponse )?(?:[AB]|the other)\b)"
    r"|\b(?P<a>(?i:response[ _]a|the first (?:one|response))|(?<=\w )A|A(?= (?:\w+[^su\W]s|is|did|only)\b| *$))s?\b"
    r"|\b(?P<b>(?i:response[ _]b|the second (?:one|response))|B)s?\b"
    r"|\b(?P<other>[Tt]he (?:other(?! hand)|alternative))\b"
)
_PRAISE = re.compile(
    r"\b(?:better|best|superior|prefer\w*|wins|winner|right|good|follows|addresses|explains|answers the|solves"
    r"|(?:correct|accurate|helpful|clear|complete|concise|relevant|precise|thorough|detailed|strong)(?:ly|er)?)\b",
    re.I,
)
_FAULT = re.compile(
    r"\b(?:wrong|worse|bad|poor|weak|false|vague|verbose|inferior|incorrect|inaccura|incomplete|irrelevant|unhelpful"
    r"|unclear|off.topic|error|mistake|mislead|confus|nonsens|hallucinat|rambl)\w*",
    re.I,
)
_NEGATION = re.compile(
    r"\b(?:not?(?! add| digress)|never|nothing|less|fewer|without|hardly|far from|cannot|(?:is|does|did)n\W?t"
    r"|fails|lacks|misses|omits|ignores|avoids)\b",
    re.I,
)


def verdict_in(reply: str) -> str | None:
    """Return `a`, `b` or `tie` if the last or the first line of a reply says so, and the rest leaves no doubt."""
    answer = _END_OF_THOUGHT.split(reply)[-1]
    lines = [line.strip() for line in _MARKUP.sub("", answer).splitlines() if any(map(str.isalnum, line))]
    if not lines or _THOUGHT.search(answer):
        return None
    verdict = _plain_verdict(lines) or _supported_opening(lines) or _supported_ending(lines)
    afterthoughts = [name.lower() for name in _AFTERTHOUGHT.findall(lines[-1])]
    return None if afterthoughts and afterthoughts[-1] != verdict else verdict


def _plain_verdict(lines: Sequence[str]) -> str | None:
    """Return the verdict of the last or the first line, if it is one whatever the reasons say."""
    last = _stated(lines[-1])
    if len(lines) == 1:
        return last
    headings = {match[1].lower() for match in map(_HEADING.fullmatch, lines[:-1]) if match}
    if last:
        # After one heading, a name alone may be the next one.
        return None if _HEADING.fullmatch(lines[-1]) and len(headings) == 1 and last not in headings else last
    is_heading = _HEADING.fullmatch(lines[0]) and ("response" in lines[0].lower() or lines[0].startswith("#"))
    first = None if is_heading else _stated(lines[0])
    return first if _named(lines[1:]) | _claims("\n".join(lines)) <= {first} else None


def _stated(line: str) -> str | None:
    """Return the verdict that a line is, or that it begins with. A sentence that begins with `A` is none."""
    if match := _ALONE.fullmatch(line):
        return match[1].lower()
    claim = _CLAIM.search(line)
    if claim and _CONCLUSION.fullmatch(line[: claim.start()]) and not _DOUBT.search(line) and len(_claims(line)) == 1:
        return _claims(line).pop()
    return None


def _named(lines: Sequence[str]) -> set[str]:
    return {match[1].lower() for line in lines if (match := _HEADING.fullmatch(line) or _ALONE.fullmatch(line))}


def _claims(text: str) -> set[str]:
    return {(match[1] or match[2]).lower() for match in _CLAIM.finditer(text)}


def _supported_opening(lines: Sequence[str]) -> str | None:
    """Return the response that a reply begins with, if none of the reasons after it speaks for the other one.

    A name alone may be a heading, so at least one reason must speak for it. So must one after "better at", if the
    other response is discussed too.
    """
    claim = _OPENING.match(lines[0])
    opening = claim or _ALONE.fullmatch(lines[0])
    if opening is None:
        return None
    verdict = opening[1].lower()
    reasons = "\n".join(lines)[opening.end() :]
    if verdict == "tie" or _HEDGE.search(reasons) or not _named(lines[1:]) | _claims(reasons) <= {verdict}:
        return None
    is_overall = (claim is not None and claim["overall"] is not None) or verdict in _claims(reasons)
    leanings = set(_leanings(_CONCESSION.sub("", reasons) if is_overall else reasons, verdict))
    if is_overall or (claim and not _SUBJECT.search(reasons)):
        return None if False in leanings else verdict
    return verdict if leanings == {True} else None


def _supported_ending(lines: Sequence[str]) -> str | None:
    """Return the verdict of a last line that has its reasons with it, unless an earlier line has another."""
    verdict = _supported_opening(lines[-1:])
    is_only_claim = _claims(lines[-1]) == _claims("\n".join(lines)) == {verdict}
    return verdict if is_only_claim and _stated(lines[0]) in (None, verdict) else None


def _leanings(reasons: str, verdict: str) -> Iterator[bool | None]:
    """Yield whether each clause that takes a side takes that of the verdict; None for an unclear one on its rival."""
    is_about_winner = True
    for clause in _CLAUSE_END.split(re.sub(r"(?i)\bhowever,", "but", reasons)):
        subjects = [match.lastgroup for match in _SUBJECT.finditer(clause) if match.lastgroup != "compared"]
        if subjects:
            is_about_winner = subjects[0] == verdict
        is_negated = bool(_NEGATION.search(clause))
        if _FAULT.search(clause):
            yield is_negated == is_about_winner
        elif _PRAISE.search(clause):
            yield is_negated != is_about_winner
        elif is_negated:
            yield not is_about_winner
        elif re.search(r"\b(?:but|yet|however)\b", clause, re.I):
            yield False
        elif subjects and not is_about_winner and not _QUOTATION.match(clause):
            yield None
        if clause.lower().startswith("unlike"):
            is_about_winner = not is_about_winner
