"""Keeps the cycles' training data within the disk limit."""

import shutil
from pathlib import Path

from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.drafters.versions.state import MAX_VERSIONS, LearningState
from paceline.drafters.versions.traffic import MAX_OUTPUT_TOKENS, MAX_PROMPT_TOKENS
from paceline.training.learner.run import CacheSummary, Run, caches_by_age

_MAX_CYCLES = 32  # whose data is kept
_CYCLE_DIVISOR = 6  # of the capacity, so that several cycles fit with their general text
_MIN_TOKENS = _CYCLE_DIVISOR * (MAX_PROMPT_TOKENS + MAX_OUTPUT_TOKENS)
_RUN_CHECKPOINTS = 14  # weights and two moments in float32, and a checkpoint; each twice while it is replaced


class DiskBudget:
    """Raises InvalidRequest if the limit is too low for a cycle, and Unavailable if the disk is too full."""

    def __init__(
        self, run: Run, config: LearnerConfig, state: LearningState, *, version_bytes: int, token_bytes: int
    ) -> None:
        self._token_bytes = token_bytes
        self._stored_bytes = {path: self._size(path, summary) for path, summary in caches_by_age(run.folder)}
        reserved = (_RUN_CHECKPOINTS + MAX_VERSIONS) * version_bytes + 2 * state.max_traffic_bytes
        if config.max_bytes < (needed := reserved + _MIN_TOKENS * token_bytes):
            raise InvalidRequest("max_bytes", expected=f"well over {needed:,} for this drafter", got=config.max_bytes)
        # Serving may write to the same disk, so the learner takes only half of the space that it could.
        usable = shutil.disk_usage(run.path).free + sum(self._stored_bytes.values())
        available = usable // 2 - _RUN_CHECKPOINTS * version_bytes
        if available < _MIN_TOKENS * token_bytes:
            raise Unavailable(f"the disk of {run.folder.root} has too little free space to train this drafter")
        self._capacity_bytes = min(config.max_bytes - reserved, available)

    @property
    def cycle_tokens(self) -> int:
        """The most traffic that this cycle may store."""
        return self._capacity_bytes // self._token_bytes // _CYCLE_DIVISOR

    def make_room(self, num_tokens: int) -> None:
        """Delete the data of the oldest cycles."""
        remaining = self._capacity_bytes - num_tokens * self._token_bytes
        for age, (path, size) in enumerate(self._stored_bytes.items(), 1):
            remaining -= size
            if remaining < 0 or age >= _MAX_CYCLES:
                shutil.rmtree(path)

    def _size(self, cache: Path, summary: CacheSummary) -> int:
        """Training adds tables for each token, and data for another kind of drafter may be larger than expected."""
        return max(summary.num_tokens * self._token_bytes, sum(path.stat().st_size for path in cache.rglob("*")))
