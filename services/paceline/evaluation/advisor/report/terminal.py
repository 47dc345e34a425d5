"""The report as plain text. The recommendation comes last, so that it stays on the screen."""

import textwrap
from collections.abc import Iterable
from itertools import zip_longest

from paceline.common.terminal.table import printable, table
from paceline.evaluation.advisor.advice import Advice
from paceline.evaluation.advisor.report import content

WIDTH = 100
_LABEL_WIDTH = 26  # the most that leaves room for the other columns of the table by load
_HEADER_WIDTH = 16  # that of a gain with its interval


def render_text(advice: Advice) -> str:
    plan = advice.recommendation.training
    blocks = [_facts(content.summary(advice)), content.GAIN_EXPLAINED]
    blocks += [f"{each.title}\n{_wrap(each.caption)}\n\n{_table(each)}" for each in content.tables(advice).values()]
    blocks += [
        _list("Skipped candidates", (_bullet(f"{each.candidate.name}: {each.reason}") for each in advice.skipped)),
        # URLs and commands are not wrapped, so that they can be copied.
        _list(
            "Sources of suggestions", (printable(f"  - {name}: {url}") for name, url in content.sources(advice).items())
        ),
        _list("Notes", map(_bullet, advice.notes)),
        _commands(_wrap(content.training_idea(plan)), plan.commands) if plan else "",
        _wrap(f"{content.labelled(advice, 'Recommendation')}: {content.headline(advice)}"),
        _wrap(advice.recommendation.reason, "  "),
        _facts(content.recommendation_facts(advice), "  "),
        _commands("Run:", advice.recommendation.commands),
    ]
    return "\n\n".join(filter(None, blocks))


def _wrap(text: str, first: str = "") -> str:
    indent = " " * len(first)
    return textwrap.fill(printable(text), WIDTH, initial_indent=first, subsequent_indent=indent, break_on_hyphens=False)


def _bullet(text: str) -> str:
    return _wrap(text, "  - ")


def _list(title: str, lines: Iterable[str]) -> str:
    body = "\n".join(lines)
    return body and f"{title}\n{body}"


def _commands(title: str, commands: Iterable[str]) -> str:
    return _list(title, (f"  {printable(command)}" for command in commands))


def _facts(facts: dict[str, str], indent: str = "") -> str:
    width = max(map(len, facts)) + 2
    return "\n".join(_wrap(value, indent + name.ljust(width)) for name, value in facts.items())


def _table(source: content.Table) -> str:
    """Wrap long cells, and continue in another table with the columns that do not fit."""
    rows = _wrap_row(source.header, _HEADER_WIDTH)
    rows += [line for row in source.rows for line in _wrap_row(row, _LABEL_WIDTH)]
    labels = list(range(source.label_columns))
    groups = [labels.copy()]
    widths = [max(map(len, column)) + 2 for column in zip(*rows, strict=True)]
    for column in range(len(labels), len(widths)):
        if sum(widths[index] for index in (*groups[-1], column)) - 2 > WIDTH:
            groups.append(labels.copy())
        groups[-1].append(column)
    return "\n\n".join(table([row[index] for index in group] for row in rows) for group in groups)


def _wrap_row(cells: list[str], width: int) -> list[tuple[str, ...]]:
    return list(zip_longest(*(textwrap.wrap(printable(cell), width) for cell in cells), fillvalue=""))
