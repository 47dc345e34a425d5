"""Decides whether a resume continues a response that was paid for. Routers and usage reports share the rule.

A client chooses the position from which it resumes, and cannot prove which tokens it lost with its connection. So
tokens are repeated without charge, but only within limits that make replaying a resume pointless.
"""

from dataclasses import dataclass

RESUME_WINDOW_S = 900  # after a response's latest token
MAX_FREE_RESUMES = 32  # per response; each may need a prefill


@dataclass(frozen=True, slots=True)
class ResumeHistory:
    """The streams of one response so far. Positions count output tokens."""

    paid_until: int = 0
    resumed_at: int = -1  # where the latest resume began
    num_resumes: int = 0
    num_repeated_tokens: int = 0

    def covers(self, position: int) -> bool:
        """Return whether a resume from here is part of this response, provided that its tokens and options match."""
        num_lost = max(0, self.paid_until - position)
        return (
            position > self.resumed_at
            and self.num_resumes < MAX_FREE_RESUMES
            and self.num_repeated_tokens + num_lost <= self.paid_until
        )

    def after_stream(self, position: int | None, num_delivered: int) -> ResumeHistory:
        """Add a stream that resumed from ``position``, which is None for the original request."""
        if position is None:
            return ResumeHistory(num_delivered)
        num_repeated = self.num_repeated_tokens + min(num_delivered, max(0, self.paid_until - position))
        paid_until = max(self.paid_until, position + num_delivered)
        return ResumeHistory(paid_until, position, self.num_resumes + 1, num_repeated)
