"""The mix of prompts that a draft model is adapted on: what people ask a chat client, in several languages."""

from collections.abc import Iterator
from random import Random

from paceline.training.prompts import GeneratedConversation, chat, code, mathematics, structured
from paceline.training.prompts.mixing import interleave, shuffled
from paceline.training.prompts.resources import load_lines


def conversations(rng: Random) -> Iterator[GeneratedConversation]:
    yield from interleave(
        rng,
        (0.36, chat.conversations(rng)),
        (0.16, _written(rng, "everyday_help")),
        (0.18, _written(rng, "everyday_languages")),
        (0.15, code.conversations(rng)),
        (0.09, structured.conversations(rng)),
        (0.06, mathematics.conversations(rng)),
    )


def _written(rng: Random, name: str) -> Iterator[GeneratedConversation]:
    for line in shuffled(rng, load_lines(name)):
        yield {"turns": line.split(" | ")}
