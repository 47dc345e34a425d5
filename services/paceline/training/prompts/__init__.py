"""Model-written training prompts. A drafter is trained on the target's completions of them.

A language model wrote all the text, templates and word lists in this package and its ``data`` folder. Nothing is taken
from an evaluation set. Each domain is a module whose ``conversations(rng)`` yields a possibly endless stream of
conversations, in an order that depends only on ``rng``.
"""

import importlib
import json
import random
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypedDict

from paceline.common.files.outputs import FileKind, FolderKind, write_output
from paceline.common.types.errors import InvalidRequest

_DOMAIN_MODULES = {
    "code": "code",
    "code-docstring": "docstrings",
    "chat": "chat",
    "math": "mathematics",
    "structured": "structured",
}
DOMAINS = tuple(_DOMAIN_MODULES)
_USUAL_SEEDS = range(100)
_MAX_CONSECUTIVE_DUPLICATES = 2_000  # beyond this, a domain counts as exhausted


class GeneratedConversation(TypedDict):
    turns: list[str]  # the user's messages


def prompts(domain: str, count: int, seed: int) -> Iterator[GeneratedConversation]:
    """Yield a domain's first ``count`` conversations with distinct first turns.

    The result depends only on the arguments, and a smaller count yields a prefix of a larger one. Raises InvalidRequest
    for an unknown domain or a negative count, and during iteration if the domain runs out of prompts.
    """
    if domain not in DOMAINS:
        raise InvalidRequest("domain", expected=f"one of {', '.join(DOMAINS)}", got=domain)
    if count < 0:
        raise InvalidRequest("count", expected="0 or more", got=count)
    return _distinct_conversations(domain, count, seed)


def _distinct_conversations(domain: str, count: int, seed: int) -> Iterator[GeneratedConversation]:
    module = importlib.import_module(f"{__name__}.{_DOMAIN_MODULES[domain]}")
    stream = module.conversations(random.Random(f"{domain}:{seed}"))  # noqa: S311  # not a secret
    seen: set[str] = set()
    num_duplicates = 0
    while len(seen) < count:
        conversation = next(stream, None)
        if conversation is None or num_duplicates > _MAX_CONSECUTIVE_DUPLICATES:
            hint = f"{domain} has no more prompts"
            raise InvalidRequest("count", expected=f"at most {len(seen)}", got=count, hint=hint)
        first_turn = " ".join(conversation["turns"][0].casefold().split())
        num_duplicates = num_duplicates + 1 if first_turn in seen else 0
        if not num_duplicates:
            seen.add(first_turn)
            yield conversation


def _lines(domain: str, count: int, seed: int) -> Iterator[bytes]:
    return ((json.dumps(prompt, ensure_ascii=False) + "\n").encode() for prompt in prompts(domain, count, seed))


def _is_generated(path: Path) -> bool:
    """Users' prompts have the same format, so a file without a digest is compared with what each usual seed gives."""
    with path.open("rb") as file, suppress(InvalidRequest):
        for seed in _USUAL_SEEDS:
            file.seek(0)
            if all(ours == theirs for theirs, ours in zip(file, _lines(path.stem, sys.maxsize, seed), strict=False)):
                return True
    return False


_PROMPTS_FILE = FileKind("a file of generated prompts", _is_generated)
PROMPTS_FOLDER = FolderKind({rf"({'|'.join(DOMAINS)})\.jsonl": _PROMPTS_FILE})


def write_prompts(folder: Path, domain: str, count: int, seed: int) -> Path:
    """Write ``folder/<domain>.jsonl`` atomically, in the format of ``bench/prompts``, and return its path."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{domain}.jsonl"
    write_output("--out", path, _PROMPTS_FILE, b"".join(_lines(domain, count, seed)))
    return path
