"""``paceline serve --demo``: the same prompts with and without speculation, side by side."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from paceline_client import AsyncClient, Chunk
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from paceline.cli.common.streaming import INTERACTIVE_RETRY
from paceline.cli.serving.welcome import DecodeTiming, timed_completion
from paceline.common.terminal.controls import escape_controls
from paceline.common.terminal.errors import Failure
from paceline.common.terminal.paint import SourceColorizer, legend
from paceline.common.terminal.table import printable
from paceline.common.types.capabilities import UP_TO_ROUNDING

TOKENS = 64
WARM_UP_TOKENS = 16
TIMEOUT_S = 600.0


async def compare(
    address: str, prompts: Mapping[str, str], *, color: bool, api_key: str | None = None, chats: bool = True
) -> None:
    """Print both completions of each prompt and the speed-up. ``prompts`` has them by their kind of text.

    Raises Failure if they are empty, or if they differ although the verifiers claim identical text.
    """
    console = Console(highlight=False, markup=False, emoji=False, color_system="auto" if color else None)
    all_plain, all_drafted = DecodeTiming(), DecodeTiming()
    all_same = True
    async with AsyncClient(address, api_key=api_key, retry=INTERACTIVE_RETRY, timeout=TIMEOUT_S) as client:
        identical_text = all(model.identical_text for model in await client.models())
        with console.status("warming up"):
            await timed_completion(client, "Count to twenty.", "auto", DecodeTiming(), WARM_UP_TOKENS, chats=chats)
        for kind, prompt in prompts.items():
            console.print(f"\n{kind} > {prompt}")
            plain, drafted = DecodeTiming(), DecodeTiming()
            with console.status("generating without speculation"):
                left = await timed_completion(client, prompt, "off", plain, TOKENS, chats=chats)
            with console.status("generating with speculation"):
                right = await timed_completion(client, prompt, "auto", drafted, TOKENS, chats=chats)
            expected, actual = ([token.id for chunk in side for token in chunk.tokens] for side in (left, right))
            if not expected or not actual:
                raise Failure("demo: the model generated no tokens; see the logs")
            console.print(_table(_paint(left, color=False), _paint(right, color=color)))
            same = actual == expected
            if identical_text and not same:
                raise Failure("demo: the outputs with and without speculation differ")
            console.print(f"{kind}: {summary(plain, drafted, _claim(identical_text, same))}", soft_wrap=True)
            all_same &= same
            all_plain.add(plain)
            all_drafted.add(drafted)
    if color:
        console.print(Text.from_ansi(f"\n{legend()}"))
    overall = summary(all_plain, all_drafted, _claim(identical_text, all_same))
    console.print(f"\noverall: {overall}", style="bold", soft_wrap=True)


def summary(plain: DecodeTiming, drafted: DecodeTiming, claim: str) -> str:
    """Format decode throughput and speed-up, with a claim about the two texts."""
    if not plain.rate or not drafted.rate:
        return f"too short to time, {claim}"
    rates = f"decode {plain.rate:.1f} → {drafted.rate:.1f} tokens/s, {drafted.rate / plain.rate:.2f}× plain"
    drafters = printable(", ".join(sorted(drafted.drafters)))
    return f"{rates}, {claim}, {f'drafts from {drafters}' if drafters else 'no drafts accepted'}"


def _claim(identical_text: bool, same: bool) -> str:
    return "identical text" if identical_text else f"{'same' if same else 'different'} text ({UP_TO_ROUNDING})"


def _paint(chunks: Sequence[Chunk], *, color: bool) -> str:
    """Escape the model's control characters first, so that the only sequences left are the colours."""
    colorizer = SourceColorizer(color=color)
    return "".join(colorizer.paint(replace(chunk, text=escape_controls(chunk.text))) for chunk in chunks)


def _table(plain: str, drafted: str) -> Table:
    table = Table(box=box.ROUNDED, expand=True)
    for title in ("without speculation", "with speculation"):
        table.add_column(title, ratio=1, overflow="fold")
    table.add_row(Text.from_ansi(plain), Text.from_ansi(drafted))
    return table
