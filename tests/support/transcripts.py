"""Interaction scripts: inputs to a sans-I/O core, with a transcript of the actions it produces.

A script is a text file of blocks. Each is a few commands, a line of four dashes, and their output:

    # a comment
    submit s
    opened s
    ----
    open s on v as epoch 1 with 3 tokens

``pytest --rewrite`` regenerates the transcripts. Review the diff before committing it.
"""

from collections.abc import Callable
from pathlib import Path

RULE = "----"


def check(script: Path, play: Callable[[str], list[str]], *, rewrite: bool) -> None:
    """Run a script through ``play``, which maps a command to its output lines, and compare each block's transcript."""
    blocks = []
    for block in script.read_text(encoding="utf-8").strip().split("\n\n"):
        head, _, expected = block.partition(f"{RULE}\n")
        commands = [line for line in head.splitlines() if line and line != RULE and not line.startswith("#")]
        actual = [line for command in commands for line in play(command)]
        if not rewrite and commands:
            assert actual == expected.splitlines(), f"{script.name}, after `{commands[-1]}`:\n" + "\n".join(actual)
        blocks.append("\n".join([head.removesuffix(RULE).rstrip(), *([RULE, *actual] if commands else [])]))
    if rewrite:
        script.write_text("\n\n".join(blocks) + "\n", encoding="utf-8")
