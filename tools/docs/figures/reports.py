"""Finds figures in benchmark reports, and remembers where they were measured."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

from bench.lib import processors
from tools.docs.markdown import enumeration

_NUMBER = r"-?\d(?:,?\d)*(?:\.\d+)?(?:e[-+]\d+)?"
_FIGURE = re.compile(
    rf"(?:[^\n]*? at (?:least|most) {_NUMBER}(?=:))?+:? *"  # the rest of a bar's label
    rf"(?P<figure>(?P<value>{_NUMBER})(?: [\[(]{_NUMBER}(?:, |–){_NUMBER}[\])])?)"
)
_LARGE_NUMBER = re.compile(r"[\d.]+e\+\d+")  # reports round to three digits, as in 1.23e+03
_WRONG_OUTPUT = re.compile(r"^bar: .*\bdiffer.* MISSED", re.MULTILINE)


class MissingFigureError(Exception):
    """Not a LookupError, which Jinja would swallow."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    """A report from some point on.

    Its text form is the figure at that point, with its interval or range.
    """

    name: str
    text: str

    def after(self, *landmarks: str) -> Excerpt:
        text = self.text
        for landmark in landmarks:
            _, found, text = text.partition(landmark)
            if not found:
                raise MissingFigureError(f"the report {self.name} lacks {landmark!r} of {landmarks}")
        return Excerpt(self.name, text)

    def if_measured(self, landmark: str) -> str:
        """Return the figure of a measure that a run may leave out."""
        return self.after(landmark).value if landmark in self.text else "not measured"

    def column(self, index: int) -> str:
        """Return one of the numbers in the rest of the line."""
        return str(re.findall(_NUMBER, self.text.partition("\n")[0])[index])

    def before(self, landmark: str) -> str:
        return self.text[: self.text.index(landmark)]

    @property
    def value(self) -> str:
        return self._part("value")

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
        self._processors: dict[str, str] = {}  # by report, for those read since the last caption

    def read(self, name: str, *landmarks: str) -> Excerpt:
        """Return what follows the landmarks, which are searched in order below the header."""
        _, _, machine, body = (self._folder / f"{name}.txt").read_text(encoding="utf-8").split("\n", 3)
        if wrong := _WRONG_OUTPUT.search(body):  # the pages say that no output differed
            raise ValueError(f"the report {name} cannot be quoted: {wrong[0]}")
        self._processors[name] = processors.short_name(machine)
        return Excerpt(name, body).after(*landmarks)

    def caption(self) -> str:
        """Name each report read since the last caption, and its processor."""
        groups: dict[str, list[str]] = {}
        for name, processor in self._processors.items():
            groups.setdefault(processor, []).append(f"`{name}`")
        self._processors.clear()
        sources = "; ".join(f"{', '.join(names)} ({processor})" for processor, names in groups.items())
        return textwrap.fill(f"Reports: {sources}.", 140)

    def processors(self) -> str:
        """Name the processors of the reports read since the last caption."""
        return enumeration(sorted(set(self._processors.values())))
