"""Finds figures in benchmark reports, and remembers where they were measured."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

_PROCESSORS = {
    "6 85 4": "Intel Skylake",
    "6 106 6": "Intel Ice Lake",
    "25 1 1": "AMD Zen 3",
    "25 17 1": "AMD Zen 4",
    "26 2 1": "AMD Zen 5",
}  # by family, model and stepping, since virtual machines hide the product name
_NUMBER = r"-?\d(?:,?\d)*(?:\.\d+)?(?:e[-+]\d+)?"
_FIGURE = re.compile(
    rf"(?:[^\n]*? at (?:least|most) {_NUMBER}(?=:))?+:? *"  # the rest of a bar's label, and its threshold
    rf"(?P<figure>(?P<value>{_NUMBER})(?: [\[(](?P<low>{_NUMBER})(?:, |–){_NUMBER}[\])])?)"
)
_LARGE_NUMBER = re.compile(r"[\d.]+e\+\d+")  # reports round to three digits, as in 1.23e+03
_WRONG_OUTPUT = re.compile(r"^bar: .*\bdiffer.* MISSED", re.MULTILINE)


class MissingFigureError(Exception):
    """Not a LookupError, which Jinja would swallow."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    """A report from some point on. Its text form is the figure at that point, with its interval or range."""

    name: str
    text: str

    def after(self, *landmarks: str) -> Excerpt:
        text = self.text
        for landmark in landmarks:
            _, found, text = text.partition(landmark)
            if not found:
                raise MissingFigureError(f"the report {self.name} lacks {landmark!r} of {landmarks}")
        return Excerpt(self.name, text)

    def before(self, landmark: str) -> str:
        return self.text[: self.text.index(landmark)]

    @property
    def value(self) -> str:
        return self._part("value")

    @property
    def low(self) -> str:
        return self._part("low")

    def __str__(self) -> str:
        return self._part("figure")

    def _part(self, name: str) -> str:
        match = _FIGURE.match(self.text)
        if match is None or match[name] is None:
            raise MissingFigureError(f"the report {self.name} has no {name} at {self.text[:60]!r}")
        return _LARGE_NUMBER.sub(lambda number: f"{float(number[0]):.0f}", match[name])


class Reports:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._origins: dict[str, str] = {}  # of the reports read since the last caption

    def read(self, name: str, *landmarks: str) -> Excerpt:
        """Return what follows the landmarks, which are searched in order below the header."""
        _, commit, machine, body = (self._folder / f"{name}.txt").read_text(encoding="utf-8").split("\n", 3)
        if wrong := _WRONG_OUTPUT.search(body):  # the pages say that no output differed
            raise ValueError(f"the report {name} cannot be quoted: {wrong[0]}")
        processor = machine.partition(",")[0]
        processor = _PROCESSORS.get(" ".join(processor.split()[-3:]), processor)
        self._origins[name] = f"{processor} at " + re.sub(r"(\w{8})\w+", r"\1", commit.partition(",")[0])
        return Excerpt(name, body).after(*landmarks)

    def caption(self) -> str:
        """Name the processor and commit of each report read since the last caption."""
        groups: dict[str, list[str]] = {}
        for name, origin in self._origins.items():
            groups.setdefault(origin, []).append(f"`{name}`")
        self._origins.clear()
        sources = "; ".join(f"{origin} ({', '.join(names)})" for origin, names in groups.items())
        return textwrap.fill(f"Measured on {sources}.", 140)

    def common_origin(self) -> str:
        """Return the processor and commit that all reports read so far must share."""
        origin, *others = set(self._origins.values())
        if others:
            raise ValueError(f"these reports must come from one processor and commit: {self._origins}")
        return origin
