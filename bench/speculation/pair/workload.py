"""The benchmark's prompts. ``held_out`` and ``background.txt`` are model-written; do not tune on them."""

from dataclasses import dataclass, replace
from itertools import count, cycle, islice
from pathlib import Path

from bench.lib.arguments import prompts

HELD_OUT = Path(__file__).with_name("held_out")
_BACKGROUND = Path(__file__).with_name("background.txt")
_SERIALS = count(101)


@dataclass(frozen=True, slots=True)
class Prompt:
    """One chat request, and the seed it is sampled with."""

    kind: str
    text: str
    seed: int = 0
    system: str = ""
    thinking: bool | None = None  # None leaves it to the chat template

    @property
    def messages(self) -> list[dict[str, str]]:
        system = [{"role": "system", "content": self.system}] if self.system else []
        return [*system, {"role": "user", "content": self.text}]

    @property
    def template_kwargs(self) -> dict[str, bool]:
        return {} if self.thinking is None else {"enable_thinking": self.thinking}


WARM_UP = Prompt("warm-up", "Describe how bread is made.")


def load(folder: Path, per_kind: int, *, thinking: bool | None = None) -> list[Prompt]:
    """Load prompts with the kinds interleaved, so that any prefix of the list covers them evenly."""
    kinds = prompts(folder)
    if min(map(len, kinds.values()), default=0) < per_kind:
        raise ValueError(f"{folder}: expected files with at least {per_kind} prompts each")
    texts = [(kind, group[index]) for index in range(per_kind) for kind, group in kinds.items()]
    return [Prompt(kind, text, seed, thinking=thinking) for seed, (kind, text) in enumerate(texts)]


def background(num_words: int) -> str:
    """Return the start of an article of about 800 words, which is repeated if more are needed."""
    return " ".join(islice(cycle(_BACKGROUND.read_text(encoding="utf-8").split(" ")), num_words))


def with_background(prompt: Prompt, num_words: int) -> Prompt:
    """Prepend an unrelated article, so that the output stays comparable and cannot be copied from the prompt.

    Prefix caches chain their keys, so a new serial number in the first page makes every page miss.
    """
    article = background(num_words)
    return replace(prompt, system=f"{next(_SERIALS)}. Background reading:\n\n{article}\n\nYou are a helpful assistant.")
