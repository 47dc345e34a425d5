"""The digests of the prompts that an adapter was trained on, so that a later run does not score it on them."""

from collections.abc import Iterable
from pathlib import Path

from paceline.common.files.atomic import write_atomically
from paceline.training.capture.conversations import Conversation

_FILE = "seen_prompts.txt"


def opening_digest(conversation: Conversation) -> str:
    """Conversations that begin alike count as one prompt."""
    return Conversation(conversation.turns[:1], conversation.system).digest


def read_seen(adapter: Path | None) -> frozenset[str]:
    """The learner's adapters, and those of release 0.4.0, have no record."""
    if adapter is None or not (adapter / _FILE).exists():
        return frozenset()
    return frozenset((adapter / _FILE).read_text(encoding="utf-8-sig", errors="replace").split())


def write_seen(adapter: Path, digests: Iterable[str]) -> None:
    write_atomically(adapter / _FILE, "".join(f"{digest}\n" for digest in sorted(digests)).encode())
