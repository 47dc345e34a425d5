"""Readers for the model-written files in ``data``. Names are given without the ``.txt`` suffix."""

from functools import cache
from importlib.resources import files

from paceline.training.prompts.templates import Template, read_templates
from paceline.training.prompts.word_lists import WordLists, read_words


def load_text(name: str) -> str:
    return (files("paceline.training.prompts") / "data" / f"{name}.txt").read_text(encoding="utf-8")


@cache
def load_lines(name: str) -> tuple[str, ...]:
    """Return one entry per line, skipping blank lines and ``# heading`` lines."""
    return tuple(line.strip() for line in load_text(name).splitlines() if line.strip() and not line.startswith("# "))


@cache
def load_blocks(name: str) -> tuple[str, ...]:
    """Return multi-line entries, which are separated by ``----`` lines."""
    return tuple(block.strip("\n") for block in ("\n" + load_text(name)).split("\n----") if block.strip())


@cache
def load_sections(name: str) -> dict[str, list[str]]:
    """Return one entry per line, grouped by the preceding ``# heading``."""
    sections: dict[str, list[str]] = {}
    heading = ""
    for line in load_text(name).splitlines():
        if line.startswith("# "):
            heading = line[2:].strip()
        elif line.strip():
            sections.setdefault(heading, []).append(line.strip())
    return sections


@cache
def load_templates(*names: str) -> tuple[Template, ...]:
    return tuple(template for name in names for template in read_templates(load_text(name)))


@cache
def load_words(*names: str) -> WordLists:
    """Return the files' word lists. Lists with the same name are concatenated."""
    return WordLists(read_words("\n".join(map(load_text, names))))
