"""Finds the number that a text gives as its result."""

import re
from decimal import Decimal
from fractions import Fraction

_NUMBER = re.compile(
    r"""
    (?P<minus>(?<![\w)%-])-[$€£¥₹]?)?  # after a word or a number, it is a hyphen or a subtraction
    (?P<digits>(?:[1-9]\d{0,2}(?:,\d{3})+(?!\d)|\d+)(?:\.\d+)?|(?<![\w.])\.\d+)
    (?P<exponent>[eE][-+]?\d{1,3}(?!\d))?
    (?:/(?P<denominator>[1-9]\d{0,8})(?![\d/]|[.,]\d))?
    """,
    re.VERBOSE,
)
_REWRITES = (
    (re.compile("−"), "-"),
    (re.compile(r"\\\$"), "$"),
    (re.compile(r"\\!"), ""),
    (re.compile(r"\{,\}|(?<=\d)(?:\\,|['’\u00a0\u2009\u202f])(?=\d{3}(?!\d))"), ","),
    (re.compile(r"\\[dt]?frac\{(-?\d+)\}\{(\d+)\}"), r"\1/\2"),
)
_MARKED = re.compile(r"(?<!#)####[ \t]*[$€£¥₹]?[ \t]*(.*)")
_HEADING = re.compile(r"\d+[.):]\s+\S")  # "#### 2. Add them" is Markdown
_BOXED = re.compile(r"\\boxed\s*\{((?:[^{}]|\{[^{}]*\})*)\}")
_ONLY_DIGITS = re.compile(r"[-+$€£¥₹%\d., ]+")


def final_number(text: str) -> Fraction | None:
    r"""Return the number after the last ``####``, or else in the last ``\boxed{}``, or else the last number.

    A point is the decimal mark, and commas separate thousands.
    """
    text = _plain(text)
    candidates = (
        [_NUMBER.match(line) for line in _MARKED.findall(text) if not _HEADING.match(line)],
        [_NUMBER.search(box.rpartition("=")[2]) for box in _BOXED.findall(text)],
        list(_NUMBER.finditer(text)),
    )
    found = next((match for matches in candidates for match in reversed(matches) if match), None)
    if found is None:
        return None
    value = Fraction(Decimal(found["digits"].replace(",", "") + (found["exponent"] or "")))
    return (-value if found["minus"] else value) / int(found["denominator"] or 1)


def is_ambiguous(text: str) -> bool:
    """Return whether the text looks like one number in another notation, such as 1,5, and would be read as several."""
    text = _plain(text).strip()
    return _ONLY_DIGITS.fullmatch(text) is not None and len(_NUMBER.findall(text)) > 1


def _plain(text: str) -> str:
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return text
