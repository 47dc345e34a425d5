"""Runs one request round by round on a verifier and a drafter with fake engines, without the services."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from paceline.common.types.messages import (
    EMPTY_PROPOSAL,
    GRAMMAR,
    Fence,
    Finish,
    PrefixDigest,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    TokenLogprobs,
    Verdict,
    VerifyTask,
)
from paceline.drafters.interface import Drafter, DraftRequest, DraftSession
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.grammar import Grammars
from paceline.text.codec import TextCodec
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

CODEC = TextCodec(fake_tokenizer_files())


@dataclass
class GenerationRun:
    """One request's output and the statistics from its verdicts.

    ``opening`` must hold only the prompt, with no committed tokens.
    """

    target_options: FakeOptions
    opening: SessionOpen
    drafter: Drafter | None
    k: int
    step_tokens: int = 64
    grammars: Grammars | None = None
    output: list[int] = field(default_factory=list)
    logprobs: list[TokenLogprobs] = field(default_factory=list)
    prompt_logprobs: list[TokenLogprobs] = field(default_factory=list)
    accepted: int = 0
    forced: int = 0  # accepted tokens that the verifier drafted from the grammar
    finish: Finish | None = None
    dead_end: bool = False
    rounds: int = 0

    def __post_init__(self) -> None:
        self.prompt = self.opening.tokens
        self.fail_over()
        self.session = DraftSession.opened(self.opening, "")
        if self.drafter is not None:
            self.drafter.open(self.session)

    @property
    def tokens(self) -> tuple[int, ...]:
        """The prompt followed by the committed tokens."""
        return (*self.prompt, *self.output)

    def fail_over(self) -> None:
        """Open the session on a new verifier with the tokens committed so far."""
        self.opening = replace(self.opening, tokens=self.tokens, lease_epoch=self.opening.lease_epoch + 1)
        self.engine = FakeEngine(self.target_options, sleep=None)
        limits = VerifierLimits(step_tokens=self.step_tokens)
        self.verifier = NativeVerifier(
            self.engine, self.engine.info, limits=limits, incarnation="i", detokenizer=CODEC.detokenizer
        )
        grammar = self.opening.sampling.grammar
        state = None if grammar is None or self.grammars is None else self.grammars.state(grammar, self.output)
        self.verifier.open(self.opening, 0.0, state)

    def propose(self) -> Proposal:
        """Return the drafter's proposal for the next round."""
        if self.drafter is None or not self.k:
            return EMPTY_PROPOSAL
        return self.drafter.propose([DraftRequest(self.opening.session_id, len(self.tokens), self.k)])[0]

    def run_round(self) -> None:
        """Draft, verify, commit."""
        self.rounds += 1
        digest = PrefixDigest(self.tokens).value
        fence = Fence(self.opening.session_id, "i", self.opening.lease_epoch, self.rounds, len(self.tokens), digest)
        assert self.verifier.submit("r", VerifyTask(fence, self.propose()), 0.0) is None
        result = None
        while result is None:
            plan = self.verifier.plan(0.0)
            assert plan is not None
            served = self.verifier.complete(plan, self.engine.step(plan), 0.0)
            self.verifier.check_integrity()
            result = next(iter(served.results), None)
        if isinstance(result.outcome, Resync):
            assert result.outcome.reason is ResyncReason.DEAD_END
            self.dead_end = True
        else:
            self._commit(result.outcome)

    def _commit(self, verdict: Verdict) -> None:
        self.output += verdict.tokens
        self.session.tokens.extend(verdict.tokens)
        self.session.digest.extend(verdict.tokens)
        self.logprobs += verdict.logprobs
        self.prompt_logprobs += verdict.prompt_logprobs
        self.accepted += verdict.accepted
        self.forced += verdict.accepted if verdict.drafter == GRAMMAR else 0
        self.finish = verdict.finish

    def generate(self, *, fail_over_after: int | None = None) -> Sequence[int]:
        """Run to the end and return the output. Fail over once, after ``fail_over_after`` tokens, if that is given."""
        while self.finish is None and not self.dead_end:
            self.run_round()
            if fail_over_after is not None and len(self.output) >= fail_over_after and self.finish is None:
                self.fail_over()
                fail_over_after = None
        return tuple(self.output)
