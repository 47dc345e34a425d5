"""What ``paceline adapt`` stores for one target: its answers, which later runs reuse, and the run in progress."""

import hashlib
import shutil
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import filelock

from paceline.common.types.errors import Unavailable
from paceline.drafters.versions.folder import PRIVATE
from paceline.training.capture.conversations import Conversation
from paceline.training.learner.run import RunRecord


class RunState(RunRecord):
    file_name = "run.json"

    key: str  # of everything that defines the run
    training_token_s: float  # the measured time to train on one token
    generating_s: float = 0.0  # up to the last stored answer
    has_all_answers: bool = False


class Workspace:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.run = folder / "run"

    def answers_file(self, conversations: Iterable[Conversation]) -> Path:
        prompts_key = key_of(conversation.digest for conversation in conversations)
        return self._folder / f"answers-{prompts_key}.jsonl"

    def resume(self, keys: Collection[str]) -> RunState | None:
        """Return the state of an unfinished run with one of the keys. Any other is discarded, but not its answers."""
        state = RunState.read(self.run)
        if state is not None and state.key in keys:
            return state
        self.end_run()
        return None

    def save(self, state: RunState) -> None:
        self.run.mkdir(exist_ok=True)
        state.write(self.run)

    def end_run(self) -> None:
        shutil.rmtree(self.run, ignore_errors=True)


@contextmanager
def open_workspace(folder: Path) -> Iterator[Workspace]:
    """Raises Unavailable if another process has it open."""
    folder.parent.mkdir(0o755, parents=True, exist_ok=True)
    folder.mkdir(PRIVATE, exist_ok=True)
    try:
        lock = filelock.FileLock(folder / ".lock").acquire(blocking=False)
    except filelock.Timeout as error:
        raise Unavailable("another `paceline adapt` is running for this model; wait for it to end") from error
    with lock:
        yield Workspace(folder)


def key_of(parts: Iterable[object]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(f"{part}\n".encode())
    return digest.hexdigest()[:16]
