"""The sessions that a verifier holds, and the checks that admit a new one."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from paceline.common.types.errors import InvalidRequest, Overloaded, StaleLease, Unavailable, Unsupported
from paceline.common.types.messages import (
    NO_TRACE,
    SessionOpen,
)
from paceline.engine.interface import EngineInfo
from paceline.engine.sampling.logits_processors import GrammarState, make_logits_processor
from paceline.speculation.draft_buffer import DraftBuffer
from paceline.text.output_processor import Detokenizer, resume
from paceline.verifier.sessions import VerifierLimits, VerifierSession

RETRY_FULL_S = 1.0  # a running request has to finish first


class SessionTable:
    """A verifier's open sessions by id."""

    def __init__(
        self, info: EngineInfo, limits: VerifierLimits, detokenizer: Callable[[Sequence[int]], Detokenizer]
    ) -> None:
        self._info = info
        self._limits = limits
        self._detokenizer = detokenizer
        self._sessions: dict[str, VerifierSession] = {}
        self.get = self._sessions.get
        self._num_opened = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[VerifierSession]:
        return iter(self._sessions.values())

    def __getitem__(self, session_id: str) -> VerifierSession:
        return self._sessions[session_id]

    def open(self, opening: SessionOpen, now: float, grammar: GrammarState | None = None) -> VerifierSession | None:
        """Add a session, and return the older lease's session that it replaces, if any. Idempotent.

        A replacement inherits the arrival index. ``grammar`` is the grammar's state after the committed tokens.

        Raises:
            InvalidRequest: The session can never run on this verifier.
            StaleLease: It is open under a newer lease epoch, or under this one with different content.
            Unavailable: It requires another numerics class.
            Overloaded: The session limit is reached.
        """
        existing = self._sessions.get(opening.session_id)
        if existing is not None and opening.lease_epoch <= existing.ledger.lease_epoch:
            _require_same(existing.ledger.opening, opening)
            existing.touch(now)
            return None
        self._validate(opening, grammar)
        if existing is None and len(self._sessions) >= self._limits.max_open_sessions:
            message = f"the verifier is at its limit of {self._limits.max_open_sessions} sessions"
            raise Overloaded(message, retry_after_s=RETRY_FULL_S)
        output = resume(
            opening.sampling,
            opening.tokens[: opening.prompt_len],
            opening.tokens[opening.prompt_len :],
            context_length=self._info.context_length,
            eos=self._info.eos_token_ids,
            detokenizer=self._detokenizer,
        )
        logits_processor = make_logits_processor(
            opening.sampling,
            opening.tokens,
            prompt_len=opening.prompt_len,
            vocab_size=self._info.vocab_size,
            eos=self._info.eos_token_ids,
            grammar=grammar,
        )
        arrival_index = self._num_opened if existing is None else existing.arrival_index
        self._num_opened += 1
        # Whether a path fits depends on the tokens that were drawn, which would bias rejection sampling.
        max_drafts = 0 if opening.sampling.rejects else self._limits.max_draft_tokens
        buffer = DraftBuffer(max_drafts=max_drafts, vocab_size=self._info.vocab_size)
        session = VerifierSession(
            opening, output, buffer, arrival_index=arrival_index, now=now, logits_processor=logits_processor
        )
        self._sessions[opening.session_id] = session
        if existing is not None:
            existing.is_open = False
        return existing

    def remove(self, session: VerifierSession) -> None:
        assert self._sessions[session.session_id] is session, session.session_id
        del self._sessions[session.session_id]
        session.is_open = False

    def check_integrity(self) -> None:
        assert len(self) <= self._limits.max_open_sessions, f"{len(self)} of {self._limits.max_open_sessions} sessions"
        for session_id, session in self._sessions.items():
            assert session.session_id == session_id, session_id
            session.check_integrity()

    def _validate(self, opening: SessionOpen, grammar: GrammarState | None) -> None:
        info = self._info
        info.capabilities.require(opening.sampling)
        if (requested := opening.sampling.grammar) is not None and grammar is None:
            problem = "this verifier has no compiler for grammars"
            raise Unsupported(f"grammar.{requested.kind.value}", problem=problem, hint="leave the grammar out")
        if (required := opening.numerics_class) and required != info.numerics_class:
            raise Unavailable(f"numerics_class: the session needs {required}, this verifier has {info.numerics_class}")
        if opening.prompt_len + 1 > info.context_length:
            expected = f"at most {info.context_length - 1} prompt tokens"
            raise InvalidRequest("prompt_len", expected=expected, got=opening.prompt_len)
        if max(opening.tokens) >= info.vocab_size:
            raise InvalidRequest("tokens", expected=f"token ids below {info.vocab_size}", got=max(opening.tokens))
        max_len = min(opening.prompt_len + opening.sampling.max_tokens, info.context_length)
        if max_len > info.kv_tokens:
            expected = f"prompt and output within the {info.kv_tokens} tokens of the verifier's KV cache"
            raise InvalidRequest("max_tokens", expected=expected, got=max_len)


def _require_same(existing: SessionOpen, opening: SessionOpen) -> None:
    if replace(existing, trace=NO_TRACE) != replace(opening, trace=NO_TRACE):
        raise StaleLease(
            f"session {existing.session_id} is open under lease epoch {existing.lease_epoch} and cannot be reopened "
            f"under epoch {opening.lease_epoch} with different content; use a newer epoch"
        )
