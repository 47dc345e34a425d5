"""Rewrites the files that an agent has read as it would write them into a tool call, so that lookups can find them.

An agent sees a file with line numbers, and quotes it without them inside a JSON string. The two spellings share few
runs of tokens. Draft workers have no tokenizer, so the router sends them the tokens of the second.
"""

import json
import re
from collections.abc import Callable, Iterable, Sequence

from paceline.common.types.params import MAX_REWRITTEN_TOKENS

MAX_CHARACTERS = 4 * MAX_REWRITTEN_TOKENS  # of one text
# As in the output of cat -n and grep -n, and of agents' own tools for reading files.
_LINE_NUMBER = re.compile(r"^ {0,8}L?\d{1,7}(?:\t|→| ?\||:|-(?!\d))( *)", re.MULTILINE)


def rewrite(text: str, *, escapes: bool) -> str:
    """Return the text without line numbers, and escaped for JSON if asked. It is empty if nothing would change."""
    if "\n" not in text:  # a single line is not a file, and may be JSON already
        return ""
    rewritten = _without_line_numbers(text.replace("\r\n", "\n"))
    if escapes:
        rewritten = json.dumps(rewritten, ensure_ascii=False)[1:-1]
    return "" if rewritten == text else rewritten


def _without_line_numbers(text: str) -> str:
    indents = _LINE_NUMBER.findall(text)
    if len(indents) < 2:
        return text
    num_odd = sum(len(indent) % 2 for indent in indents)
    # Some tools put a space before each line, and code is indented evenly.
    num_padding = int(2 * num_odd > len(indents))
    return _LINE_NUMBER.sub(lambda match: match[1][num_padding:], text)


def encode_rewritten(
    latest_first: Iterable[str], encode: Callable[[str], Sequence[int]], *, escapes: bool
) -> tuple[int, ...]:
    """Return the tokens of as many of the latest texts as fit, oldest first."""
    tokens: list[int] = []
    for text in latest_first:
        if rewritten := rewrite(text[:MAX_CHARACTERS], escapes=escapes):
            tokens[:0] = encode(rewritten)[: MAX_REWRITTEN_TOKENS - len(tokens)]
        if len(tokens) == MAX_REWRITTEN_TOKENS:
            break
    return tuple(tokens)
