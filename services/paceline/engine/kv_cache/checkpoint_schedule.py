"""Decides after which pages a session leaves checkpoints. Positions here count pages.

- Shortly before the end of the prompt, because chat templates often rewrite its last tokens in the next turn.
- Where the prompt leaves a cached one, if no checkpoint was there.
- At regular intervals.
- At the latest full page. This one is temporary: the next replaces it.
"""

from collections.abc import Sequence

from paceline.engine.kv_cache.checkpoints import CheckpointPool
from paceline.engine.kv_cache.sizes import PAGE

INTERVAL_PAGES = 2048 // PAGE
REWRITTEN_TOKENS = 8  # at the end of a prompt, such as the tag that opens the reasoning


class CheckpointSchedule:
    """Create it when the session is admitted.

    Args:
        cached: the hashes of the prompt's cached KV pages.
        num_resumed: those before the checkpoint from which the session starts.
        margin: so many pages before the end of the prompt are covered without a gap.
    """

    def __init__(
        self,
        pool: CheckpointPool,
        cached: Sequence[bytes],
        num_resumed: int,
        *,
        num_tokens: int,
        interval: int = INTERVAL_PAGES,
        margin: int = 0,
    ) -> None:
        self._pool = pool
        self._interval = interval
        self._prompt_end = (num_tokens - REWRITTEN_TOKENS) // PAGE
        self._branch = 0
        self._last_lasting = num_resumed
        self._temporary_hash = b""
        if len(cached) > num_resumed + 1:  # a difference of one page only comes from REWRITTEN_TOKENS
            self._branch = len(cached)
            pool.record_miss(len(cached) - num_resumed)
        if num_resumed:
            pool.record_use(cached[:num_resumed])
        margin_start = max(pool.span, self._prompt_end - margin)
        self._landmarks = {self._branch, self._prompt_end, *range(margin_start, self._prompt_end, pool.span)}

    def due(self, after: int, until: int) -> list[int]:
        """Return the positions in (after, until] that get a checkpoint, in ascending order."""
        positions = {*self._landmarks, until // self._interval * self._interval, until}
        return sorted(position for position in positions if after < position <= until)

    def is_landmark(self, position: int) -> bool:
        """Whether a later request is likely to continue from there."""
        return position in self._landmarks

    def is_lasting(self, position: int) -> bool:
        return self.is_landmark(position) or position % self._interval == 0

    def tokens_at_stake(self, position: int) -> int:
        """Count the tokens that an interruption would cost without a checkpoint there."""
        return (position - self._last_lasting) * PAGE

    def keep(self, prefix: Sequence[bytes]) -> None:
        """Keep a checkpoint that is due. The session must still hold its slots."""
        position = len(prefix)
        is_lasting = self.is_lasting(position)
        self._pool.drop(self._temporary_hash, only_temporary=True)
        self._pool.keep(prefix, in_prompt=position <= self._prompt_end, temporary=not is_lasting, branch=self._branch)
        if position == self._branch:
            self._pool.record_use(prefix)
        if is_lasting:
            self._last_lasting = position
        else:
            self._temporary_hash = prefix[-1]
