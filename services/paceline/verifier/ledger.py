"""Fencing: the tokens that a lease has committed, and which rounds may continue them."""

from dataclasses import replace

from paceline.common.types.messages import Fence, PrefixDigest, Resync, ResyncReason, SessionOpen, Verdict


class SessionLedger:
    """The committed tokens and last verdict of one lease, against which rounds are fenced (docs/design/protocol.md).

    Invariant: ``tokens`` starts with ``opening.tokens`` and never shrinks. They are hashed only on demand.
    """

    __slots__ = ("_digest", "_last", "cache_tokens", "lease_epoch", "opening", "tokens")

    def __init__(self, opening: SessionOpen) -> None:
        assert 0 < opening.prompt_len <= len(opening.tokens), opening
        self.opening = opening
        self.lease_epoch = opening.lease_epoch
        self.tokens = list(opening.tokens)
        self.cache_tokens = list(opening.cache_tokens) if opening.images else self.tokens  # as in ``SessionOpen``
        self._digest = PrefixDigest(opening.tokens)
        self._last: tuple[Fence, Verdict] | None = None

    @property
    def session_id(self) -> str:
        return self.opening.session_id

    @property
    def num_output_tokens(self) -> int:
        """The count includes output tokens committed under earlier leases."""
        return len(self.tokens) - self.opening.prompt_len

    @property
    def digest(self) -> bytes:
        return self._digest_of(len(self.tokens))

    @property
    def last_round_id(self) -> int | None:
        return self._last[0].round_id if self._last else None

    def admit(self, fence: Fence, incarnation: str) -> Verdict | Resync | None:
        """Check a fence against this ledger and the verifier's ``incarnation``.

        Return None if the round may run, its verdict if it has already run, or a Resync to make the router reopen.
        """
        assert fence.session_id == self.session_id, (fence, self.session_id)
        if fence.lease_epoch > self.lease_epoch and fence.incarnation == incarnation:
            return Resync(ResyncReason.UNKNOWN_SESSION)  # that lease was never opened here, or was lost
        if self._last is not None and self.is_same_round(self._last[0], fence):
            return self._last[1]
        reason = self._mismatch(fence, incarnation)
        return None if reason is None else Resync(reason, len(self.tokens))

    def with_digest(self, own: Fence) -> Fence:
        """Complete the fence of a round that was begun on credit."""
        return own if own.prefix_digest else replace(own, prefix_digest=self._digest_of(own.base_len))

    def is_same_round(self, own: Fence, received: Fence) -> bool:
        return own.round_id == received.round_id and self.with_digest(own) == received

    def has_prefix(self, fence: Fence) -> bool:
        """Whether the tokens begin with those that a router has."""
        return fence.base_len <= len(self.tokens) and fence.prefix_digest == self._digest_of(fence.base_len)

    @property
    def frozen_cache_tokens(self) -> tuple[int, ...]:
        """Until there is output, this is the opening's own tuple, which is already packed."""
        is_unchanged = len(self.tokens) == len(self.opening.tokens) and not self.opening.images
        return self.opening.tokens if is_unchanged else tuple(self.cache_tokens)

    def commit(self, fence: Fence, verdict: Verdict) -> None:
        assert fence.base_len == len(self.tokens), (fence, len(self.tokens))
        assert self._last is None or fence.round_id > self._last[0].round_id, (fence, self._last)
        self.tokens += verdict.tokens
        if self.cache_tokens is not self.tokens:
            self.cache_tokens += verdict.tokens
        self._last = (fence, verdict)

    def _digest_of(self, length: int) -> bytes:
        return self._digest.catch_up(self.tokens, length)

    def _mismatch(self, fence: Fence, incarnation: str) -> ResyncReason | None:
        last_id = self.last_round_id
        if fence.incarnation != incarnation:
            return ResyncReason.OTHER_INCARNATION
        if fence.lease_epoch < self.lease_epoch:
            return ResyncReason.STALE_LEASE
        if last_id is not None and fence.round_id <= last_id:  # includes the last id reused with another prefix
            return ResyncReason.OLD_ROUND
        if fence.base_len != len(self.tokens) or fence.prefix_digest != self.digest:
            return ResyncReason.PREFIX_MISMATCH
        return None


def unknown_session_resync(fence: Fence, incarnation: str) -> Resync:
    restarted = fence.incarnation != incarnation
    return Resync(ResyncReason.OTHER_INCARNATION if restarted else ResyncReason.UNKNOWN_SESSION)
