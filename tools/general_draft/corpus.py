"""The model-written prompts, and SmolLM3-3B's stored answers to them and to the first bundled prompts."""

import lzma
from functools import cache
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from paceline.common.files import completions
from paceline.common.files.completions import CapturedCompletion
from paceline.training.capture.conversations import Conversation

ANSWERS = Path(__file__).with_name("answers")
_PROMPTS = Path(__file__).with_name("prompts")
# SmolLM3 reasons in English about prompts in all other languages, so those get only direct answers.
_DIRECT_SHARES = {"english": 0.4, "chinese": 0.5}


@cache
def languages() -> dict[Conversation, str]:
    """Return the name of each prompt's file, in the order in which the prompts are answered."""
    entries = [
        (Conversation(tuple(line.split(" | "))), path.stem)
        for path in sorted(_PROMPTS.glob("*.txt"))
        for line in path.read_text(encoding="utf-8").splitlines()
        if not line.startswith("# ")
    ]
    Random(0).shuffle(entries)  # noqa: S311  # not a secret
    return dict(entries)


def direct_share(conversation: Conversation) -> float:
    return _DIRECT_SHARES.get(languages()[conversation], 1.0)


def read_answers(compressed: Path) -> tuple[CapturedCompletion, ...]:
    with TemporaryDirectory() as folder:
        unpacked = Path(folder, "answers.jsonl")
        unpacked.write_bytes(lzma.decompress(compressed.read_bytes()))
        return completions.load(unpacked).completions


def stored_answers() -> list[CapturedCompletion]:
    return [answer for path in sorted(ANSWERS.glob("*.jsonl.xz")) for answer in read_answers(path)]
