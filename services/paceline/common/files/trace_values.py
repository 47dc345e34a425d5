"""Parses the times and token counts of a traffic trace."""

import math
import re
import unicodedata
from contextlib import suppress
from datetime import UTC, datetime

MAX_TOKENS = 1 << 20
NUMBERS, ZONED_DATES, LOCAL_DATES = "numbers", "dates with a time zone", "dates without a time zone"
_AMBIGUOUS_NUMBER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
_DATE = re.compile(r"\d+[-/. ]\w+[-/. ]\d+")
_DECIMAL_HINT = "the mark may separate decimals or thousands; pass --set workload.decimal_mark=point or comma"
_FORMAT_HINT = "if it is a date, give its format, as in --set 'workload.time_format=\"%d/%m/%Y %H:%M:%S\"'"


class ValueProblem(ValueError):
    """An invalid value. Its argument, if any, is a hint."""


class ValueParser:
    """Parses the values of one file. ``time_kind`` is what its times have been so far."""

    def __init__(self, time_format: str, decimal_mark: str, separator: str) -> None:
        self.time_kind = ""
        self._time_format = time_format
        self._decimal_mark = decimal_mark
        self._separator = separator

    def time(self, value: object) -> float:
        """Return a number as it is, and a date as Unix seconds."""
        if isinstance(value, str) and (self._time_format or ":" in value):
            moment = self._date(value.strip())
            kind = ZONED_DATES if moment.tzinfo else LOCAL_DATES
            # UTC is assumed so that the result does not depend on the machine's time zone.
            time = (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
        else:
            # Where a comma separates cells, it is unlikely to be the decimal mark.
            kind, time = NUMBERS, self._number(value, ambiguous_marks="," if self._separator == "," else "")
        if kind != self.time_kind:
            if self.time_kind:
                raise ValueProblem(f"the earlier times are {self.time_kind}")
            self.time_kind = kind
        return time

    def tokens(self, value: object) -> int:
        """Return a count of at least 1. Traces record failed requests with 0."""
        if isinstance(value, str) and value.isdecimal() and len(value) < 7:
            return int(value) or 1
        number = self._number(value, ambiguous_marks=".,")
        if not (number.is_integer() and 0 <= number <= MAX_TOKENS):
            raise ValueProblem
        return int(number) or 1

    def _date(self, text: str) -> datetime:
        try:
            if self._time_format:
                return datetime.strptime(text, self._time_format)
            with suppress(ValueError):
                return datetime.fromisoformat(text)
            text = re.sub(r"^(\d{4})[/.](\d\d)[/.](\d\d)", r"\1-\2-\3", text.upper())
            return datetime.fromisoformat(re.sub(r" ?(UTC|GMT)$", "Z", text))
        except ValueError, re.error:  # the latter is for a format that repeats a directive
            raise ValueProblem(_FORMAT_HINT) from None

    def _number(self, value: object, ambiguous_marks: str) -> float:
        if isinstance(value, bool) or not isinstance(value, str | int | float):
            raise ValueProblem
        try:
            number = float(self._plain_digits(value, ambiguous_marks) if isinstance(value, str) else value)
        except ValueProblem:
            raise
        except ValueError, OverflowError:
            raise ValueProblem(_FORMAT_HINT if isinstance(value, str) and _DATE.match(value) else "") from None
        if not math.isfinite(number):
            raise ValueProblem
        return number

    def _plain_digits(self, text: str, ambiguous_marks: str) -> str:
        text = (text if text.isascii() else unicodedata.normalize("NFKC", text)).strip()
        if " " in text:
            text = re.sub(r"(?<=\d) (?=\d{3}\b)", "", text)
        if self._decimal_mark:
            thousands = "," if self._decimal_mark == "point" else r"\."
            text = re.sub(rf"(?<=\d){thousands}(?=\d{{3}}\b)", "", text)
        elif (
            (ambiguous_marks and _AMBIGUOUS_NUMBER.fullmatch(text) and text[-4] in ambiguous_marks)
            or ("," in text and "." in text)
            or text.count(",") > 1
        ):
            raise ValueProblem(_DECIMAL_HINT)
        return text.replace(",", ".")
