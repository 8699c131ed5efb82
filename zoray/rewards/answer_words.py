"""Splits an answer into what carries its meaning, in any script, so that two answers can be compared.

Only what prose adds is dropped: case, sentence punctuation, quotation marks, emphasis, and English articles. Signs,
operators and symbols stay. In doubt, two spellings count as different.
"""

from __future__ import annotations

import unicodedata
from collections import Counter

import regex

_WITHOUT_SPACES = r"\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}\p{Lao}\p{Khmer}\p{Myanmar}\p{Tibetan}"
_LETTER = rf"[\p{{L}}\p{{M}}\p{{N}}--[{_WITHOUT_SPACES}]]"

_TOKEN = regex.compile(
    rf"""
      (?P<unit> (?<=\d\ ?) [mM] (?:[WVAJBb]|Wh|Hz|Pa|[bB]ps) \b )  # milli and mega differ by case alone
    | (?: (?<![\w)\]]) -?\.? | (?<=[{_WITHOUT_SPACES}]) - )? \d+ (?: [-.,:/] \d+ )* !*
    | {_LETTER}+ (?: (?: [-'._] | (?<=\d),(?=\d) ) {_LETTER}+ )* (?: [+\#-]+ (?![\w(]|\ ?\d) )?
    | \X
    """,
    regex.VERBOSE | regex.V1,
)

_SAME_MARKS = str.maketrans(
    {
        "\N{MINUS SIGN}": "-",
        "\N{HYPHEN}": "-",
        "\N{EN DASH}": "-",
        "\N{RIGHT SINGLE QUOTATION MARK}": "'",
        "\N{ARABIC DECIMAL SEPARATOR}": ".",
        "\N{ARABIC THOUSANDS SEPARATOR}": ",",
        "\N{FULLWIDTH COMMA}": ", ",
        "\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}": "I",
    }
)
_WIDE_OR_NARROW = regex.compile(r"\p{Halfwidth_And_Fullwidth_Forms}+")
_EMPHASIS = regex.compile(r"(?<![\w*)])(\*{1,3}|`+)(?=\S)(.+?)(?<=\S)\1(?![\w*(])", regex.DOTALL)
_THOUSANDS = regex.compile(r"(?<![\d.,(\[])[1-9]\d{0,2}(?:,\d{3})+(?!,?\d)")
_ABBREVIATION = regex.compile(r"(?<![\w.])(?:\p{L}\.){2,}(?!\w)")
_ARTICLE = regex.compile(r"(?:^\W*\Ka|(?<![\w'-])(?:an|the))\s+(?!(?:and|or)\b)(?=\p{L}{2})", regex.IGNORECASE)

_FORMULA = regex.compile(r"[\p{Sm}^*/\\&{}]|[a-zA-Z\d)-] ?[(\[] ?-?\w\b|\w[(\[]\w*[)\]]|[(\[] ?-?(?:[\d.]+|\w) ?[,;-]")
"""Pattern of an operator, a call or an interval. Beside one, brackets and commas mean something."""

_OF_PROSE = regex.compile(r"[\p{Term}\p{Quotation_Mark}\p{Ps}\p{Pe}¿¡…・་\N{EM DASH}]")
_AROUND_A_FORMULA = regex.compile(r"[\p{STerm}\p{Pi}\p{Pf}\"--!]", regex.V1)
_FEET_OR_PRIME = regex.compile(r"""^[^'"]*(?:\d|\b\p{L})\K['"]+(?!\p{L})""")


def split_words(text: str) -> list[str]:
    """Return the words, numbers and symbols of a text. In a script without spaces, each character is a word."""
    text = _normalized(text)
    dropped = _AROUND_A_FORMULA if _FORMULA.search(text) else _OF_PROSE
    tokens = [match["unit"] or match[0].lower() for match in _TOKEN.finditer(text) if not match[0].isspace()]
    return [token for token in tokens if not dropped.fullmatch(token)] or tokens


def words_f1(predicted: list[str], reference: list[str]) -> float:
    """Return the F1 score of some words. They count as often as they occur."""
    common = (Counter(predicted) & Counter(reference)).total()
    return 2 * common / (len(predicted) + len(reference)) if common else 0.0


def _normalized(text: str) -> str:
    """Return one spelling of what has several. NFKC would go too far: it makes 23 of 2³."""
    text = unicodedata.normalize("NFC", text).translate(_SAME_MARKS)
    text = _WIDE_OR_NARROW.sub(lambda match: unicodedata.normalize("NFKC", match[0]), text)
    text = regex.sub(r"\p{Cf}", "", text)
    text = regex.sub(r"\d", lambda match: str(unicodedata.decimal(match[0], match[0])), text)
    text = _EMPHASIS.sub(r"\2", text)
    text = _THOUSANDS.sub(lambda match: match[0].replace(",", ""), text)
    text = _ABBREVIATION.sub(lambda match: match[0].replace(".", ""), text)
    text = _FEET_OR_PRIME.sub(lambda match: "\N{PRIME}" * len(match[0].replace('"', "''")), text)
    return str(_ARTICLE.sub("", text))
