"""Finished samples, one file each, so that a killed run continues where it stopped."""

import hashlib
import json
from dataclasses import asdict, dataclass
from pathlib import Path

from paceline.common.files.atomic import write_atomically
from paceline.engine.hardware import processor
from paceline.engine.loader import cache_folder

from bench.everyday.client import Sample
from bench.everyday.sides import Side
from bench.everyday.workload import Conversation
from bench.lib.checkout import source_digest
from bench.lib.machine import ROOT


def default_folder() -> Path:
    """Changed source gets a new folder, so that it is never credited with earlier timings."""
    return cache_folder.cache_root() / "bench" / f"everyday-{source_digest(ROOT)}"


@dataclass(frozen=True, slots=True)
class SampleStore:
    """A file's name is a hash of the processor, the server and the request, so that no other finds it."""

    folder: Path

    def get(self, side: Side, conversation: Conversation) -> Sample | None:
        try:
            return Sample(**json.loads(self._path(side, conversation).read_bytes()))
        except FileNotFoundError, ValueError, TypeError:  # a damaged sample is measured again
            return None

    def put(self, side: Side, conversation: Conversation, sample: Sample) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        write_atomically(self._path(side, conversation), json.dumps(asdict(sample)).encode())

    def discard(self, side: Side, conversation: Conversation) -> None:
        self._path(side, conversation).unlink(missing_ok=True)

    def _path(self, side: Side, conversation: Conversation) -> Path:
        key = [processor().name, side.server.identity, side.max_tokens, side.options, asdict(conversation)]
        digest = hashlib.sha256(json.dumps(key, sort_keys=True).encode()).hexdigest()
        return self.folder / f"{conversation.name}-{digest[:24]}.json"
