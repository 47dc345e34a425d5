"""``paceline up --demo``: the same prompts with and without speculation, side by side."""

from __future__ import annotations

from collections.abc import Sequence

from paceline_client import AsyncClient
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from paceline.cli.answer import BRIEFLY
from paceline.cli.errors import Failure
from paceline.cli.terminal.paint import Painter, legend
from paceline.cli.welcome import TimedAnswers, timed_answer

TOKENS = 96
WARM_UP_TOKENS = 16
TIMEOUT_S = 600.0


async def compare(address: str, prompts: Sequence[str], *, color: bool) -> None:
    """Print both answers to each prompt, and the gain. Raises Failure if an answer is empty or the two differ."""
    console = Console(highlight=False, markup=False, emoji=False, color_system="auto" if color else None)
    all_plain, all_drafted = TimedAnswers(), TimedAnswers()
    async with AsyncClient(address, retry=BRIEFLY, timeout=TIMEOUT_S) as client:
        with console.status("warming up"):
            await timed_answer(client, "Count to twenty.", "auto", TimedAnswers(), WARM_UP_TOKENS)
        for prompt in prompts:
            console.print(f"\n> {prompt}")
            plain, drafted = TimedAnswers(), TimedAnswers()
            with console.status("generating without speculation"):
                left = await timed_answer(client, prompt, "off", plain, TOKENS)
            with console.status("generating with speculation"):
                right = await timed_answer(client, prompt, "auto", drafted, TOKENS)
            expected, actual = ([token.id for chunk in side for token in chunk.tokens] for side in (left, right))
            if not expected or not actual:
                raise Failure("demo: expected an answer, got no token; see the logs")
            painted = "".join(map(Painter(color=color).paint, right))
            console.print(_table("".join(chunk.text for chunk in left), painted))
            if actual != expected:
                raise Failure("demo: the answers with and without speculation differ")
            console.print(summary(plain, drafted), soft_wrap=True)
            all_plain.add(plain)
            all_drafted.add(drafted)
    if color:
        console.print(Text.from_ansi(f"\n{legend()}"))
    console.print(f"\noverall: {summary(all_plain, all_drafted)}", style="bold", soft_wrap=True)


def summary(plain: TimedAnswers, drafted: TimedAnswers) -> str:
    """Decode rates and gain, for answers known to be identical."""
    if not plain.rate or not drafted.rate:
        return "too short to time, identical text"
    rates = f"decode {plain.rate:.1f} → {drafted.rate:.1f} tokens/s, {drafted.rate / plain.rate:.2f}× plain"
    drafters = ", ".join(sorted(drafted.drafters))
    return f"{rates}, identical text, {f'drafts from {drafters}' if drafters else 'no drafts accepted'}"


def _table(plain: str, drafted: str) -> Table:
    table = Table(box=box.ROUNDED, expand=True)
    for title in ("without speculation", "with speculation"):
        table.add_column(title, ratio=1, overflow="fold")
    table.add_row(Text.from_ansi(plain), Text.from_ansi(drafted))
    return table
