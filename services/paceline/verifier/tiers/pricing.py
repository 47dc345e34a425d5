"""What it costs a session to compute part of its prompt, and to have the engine copy it instead. No I/O or clock."""

from collections.abc import Callable, Sequence

from paceline.cache.prefixes.read_speed import Estimate

FIRST_CONTEXT_TOKENS = 2048  # contexts are classed by doubling from here, since attention's cost grows with them
MIN_PREFILL_ROWS = 256  # a smaller step mostly times the reading of the weights
SETTLING_ROWS = 16384  # after about so many, a class's estimate has followed a change
MIN_COPY_BYTES = 8 << 20  # a smaller copy mostly times its launch


class Pricing:
    """``token_s`` returns the least time of a prefilled token, whatever its context."""

    def __init__(self, token_s: Callable[[], float]) -> None:
        self._least_token_s = token_s
        self._token_s: dict[int, float] = {}  # by class of context
        self._copy_byte_s = Estimate()
        self._decode_s = 0.0  # of the latest step without a prefill
        self._busy_until_s = 0.0

    def prefill_s(self, start: int, end: int) -> float:
        """Return the time to compute these positions. A context that has not been seen is priced as a shorter one."""
        seconds, token_s = 0.0, self._least_token_s()
        for context_class in range(_class_of(end) + 1):
            token_s = max(token_s, self._token_s.get(context_class, 0.0))
            class_end = min(end, FIRST_CONTEXT_TOKENS << context_class)
            seconds += token_s * max(0, class_end - start)
            start = max(start, class_end)
        return seconds

    def copy_s(self, num_bytes: int, *, is_busy: bool) -> float:
        """Return how long a load from host memory delays a session. A busy engine starts it between two steps."""
        return num_bytes * (self._copy_byte_s.value or 0.0) + is_busy * self._decode_s

    def backlog_s(self, now: float) -> float:
        """Return how long the engine needs for the prefills that it already has."""
        return max(0.0, self._busy_until_s - now)

    def record_prefill_start(self, start: int, end: int, now: float) -> None:
        self._busy_until_s = max(now, self._busy_until_s) + self.prefill_s(start, end)

    def record_step(self, prefills: Sequence[tuple[int, int]], duration_s: float, *, has_decodes: bool) -> None:
        """``prefills`` are the step's ranges of prompt positions."""
        num_rows = sum(end - start for start, end in prefills)
        if not num_rows:
            self._decode_s = duration_s
            self._busy_until_s = 0.0  # the engine would have run any prefill that it had
        elif num_rows >= MIN_PREFILL_ROWS:
            context_class = _class_of(sum(end**2 - start**2 for start, end in prefills) // (2 * num_rows))
            sample = (duration_s - has_decodes * self._decode_s) / num_rows
            estimate = self._token_s.get(context_class, self._least_token_s())
            self._token_s[context_class] = estimate + (sample - estimate) * min(0.5, num_rows / SETTLING_ROWS)

    def record_copy(self, num_bytes: int, seconds: float) -> None:
        if num_bytes >= MIN_COPY_BYTES:
            self._copy_byte_s.add(seconds / num_bytes, seconds)


def _class_of(position: int) -> int:
    return (position // FIRST_CONTEXT_TOKENS).bit_length()
