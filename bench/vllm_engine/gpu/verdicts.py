"""Correctness and speed are judged separately, since a correct installation can miss the speed bar."""

from collections.abc import Sequence
from typing import NamedTuple

INCORRECT, TOO_SLOW = 1, 3  # exit codes


class Verdicts(NamedTuple):
    correct: bool
    fast: bool | None  # None if Paceline was not timed without drafts


def conclude(targets: Sequence[Verdicts], *, check: bool, check_speed: bool) -> int:
    """Print both verdicts over all target models, and return the exit code."""
    correct = all(target.correct for target in targets)
    timed = [target.fast for target in targets if target.fast is not None]
    speed = "met" if all(timed) else "MISSED"
    print(f"correctness: {'passed' if correct else 'FAILED'}")
    print(f"speed: {speed if timed else 'not judged, since --drafters leaves out ngram'}")
    if check and not correct:
        return INCORRECT
    return TOO_SLOW if check_speed and not (timed and all(timed)) else 0
