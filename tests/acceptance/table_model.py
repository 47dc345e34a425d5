"""Generates many responses from a tiny table model through the real drafter, verifier and engine step.

The model has so few tokens that every possible response can be enumerated, which gives the exact distribution that the
committed tokens must follow. ``bench distribution`` compares the two.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from paceline.common.types.messages import Fence, Proposal, SessionOpen, TokenSource, Verdict, VerifyTask
from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import AheadRequest, DraftRequest, DraftSession
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.sampling.logits_processors import GrammarState, make_logits_processor
from paceline.engine.sampling.sampler import Row, probabilities, processed_logits
from paceline.speculation.tree_timing import TreeSchedule
from paceline.text.codec import TextCodec
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits
from torch import Tensor

from tests.support.tree_updates import TreeUpdate, trees_of

VOCAB_SIZE = 5
MAX_TOKENS = 5  # per response
K = 2
PAD = -1  # fills the positions after the end of a response
PROMPT = (1, 2, 0)
BATCH_SIZE = 256  # sessions
CHOICES_PER_SEED = 64
KV_TOKENS = BATCH_SIZE * 64  # a session takes at least one KV page of 64 tokens
STEP_TOKENS = BATCH_SIZE * (K + len(PROMPT) + 2)
TABLE = FakeOptions(seed=5, order=1, vocab_size=VOCAB_SIZE, spread=1.0, eos=0)
DRAFT_QUALITY = 0.5  # about two draft tokens in three are accepted

Tokens = tuple[int, ...]
ResponseDistribution = dict[Tokens, float]  # the probability of each response, padded with PAD
GrammarFactory = Callable[[Sequence[int]], GrammarState]  # takes the committed tokens


class NoRepeats:
    """A grammar in which no token occurs twice in a row."""

    def __init__(self, committed: Sequence[int]) -> None:
        self._last = committed[-1] if committed else PAD

    def allowed(self, following: Sequence[int]) -> Tensor | None:
        mask = torch.ones(VOCAB_SIZE, dtype=torch.bool)
        last = following[-1] if following else self._last
        if last != PAD:
            mask[last] = False
        return mask

    def num_valid_tokens(self, drafts: Sequence[int]) -> int:
        previous = (self._last, *drafts)
        return next((i for i, token in enumerate(drafts) if token == previous[i]), len(drafts))

    def forced(self, following: Sequence[int]) -> tuple[int, ...]:
        return ()

    def commit(self, tokens: Sequence[int]) -> None:
        self._last = tokens[-1]


@dataclass(frozen=True, slots=True)
class Case:
    """The sampling options under test."""

    name: str
    params: SamplingParams
    grammar: GrammarFactory | None = None


@dataclass(frozen=True, slots=True)
class Response:
    tokens: Tokens
    sources: tuple[TokenSource, ...]


class BiasedEngine(FakeEngine):
    """A planted bug: moves ``bias`` of probability from the likeliest token to the least likely one."""

    def __init__(self, bias: float) -> None:
        super().__init__(TABLE, kv_tokens=KV_TOKENS, sleep=None)
        self._bias = bias

    def next_logits(self, tokens: list[int] | tuple[int, ...]) -> Tensor:
        p = torch.softmax(super().next_logits(tokens).double(), 0)
        p[p.argmax()] -= self._bias
        p[torch.where(p > 0, p, 1.0).argmin()] += self._bias
        return p.log().float()


class MisreportingDrafter(ModelDrafter):
    """A planted bug: drafts only the two likeliest tokens, but reports the full distribution as q."""

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [_restrict_to_top_two(proposal) for proposal in super().propose(requests)]


def _restrict_to_top_two(proposal: Proposal) -> Proposal:
    pairs = zip(proposal.tokens, proposal.distributions, strict=True)
    return replace(proposal, tokens=tuple(token if token in q.ids[:2] else q.ids[0] for token, q in pairs))


AHEAD_EVERY = 8  # one session in this many drafts ahead, which is slow
AHEAD_BRANCHES = 4
# A step's first rows are free and later ones dear.
COST_CURVE = ((1, 1.0), (2 * BATCH_SIZE, 1.0), (STEP_TOKENS, 1.0 + 0.2 * (STEP_TOKENS / BATCH_SIZE - 2)))


def make_target() -> FakeEngine:
    return FakeEngine(TABLE, kv_tokens=KV_TOKENS, sleep=None)


def make_drafter(drafter_class: type[ModelDrafter] = ModelDrafter) -> ModelDrafter:
    """Return a drafter whose model partly agrees with the target."""
    engine = FakeEngine(replace(TABLE, quality=DRAFT_QUALITY), kv_tokens=KV_TOKENS, sleep=None)
    return drafter_class(engine, step_tokens=STEP_TOKENS)


def generate(case: Case, num_responses: int, engine: FakeEngine, drafter: ModelDrafter) -> Iterator[Response]:
    """Generate responses in batches, each with its own pair of seed and choice index."""
    limits = VerifierLimits(max_sessions=BATCH_SIZE, max_queue=BATCH_SIZE, step_tokens=STEP_TOKENS, max_draft_tokens=K)
    detokenizer = TextCodec(fake_tokenizer_files()).detokenizer
    verifier = NativeVerifier(
        engine, engine.info, limits=limits, incarnation="bench", detokenizer=detokenizer, cost_curve=COST_CURVE
    )
    for start in range(0, num_responses, BATCH_SIZE):
        yield from _Batch(case, range(start, min(num_responses, start + BATCH_SIZE)), verifier, engine, drafter).run()


class _Batch:
    """Plays the router's part for one batch of sessions."""

    def __init__(
        self, case: Case, indices: range, verifier: NativeVerifier, engine: FakeEngine, drafter: ModelDrafter
    ) -> None:
        self._verifier = verifier
        self._engine = engine
        self._drafter = drafter
        self._sources: dict[str, list[TokenSource]] = {}
        self._running: dict[str, DraftSession] = {}
        self._finished: list[Response] = []
        self._ahead: dict[str, AheadRequest] = {}
        self._num_tree_rounds = 0
        for index in indices:
            seed, choice = divmod(index, CHOICES_PER_SEED)
            if choice == 0 or index == indices.start:
                params = replace(case.params, seed=seed)
            opening = SessionOpen(f"s{index}", 1, "r", PROMPT, len(PROMPT), params, choice=choice)
            verifier.open(opening, 0.0, case.grammar(()) if case.grammar else None)
            session = self._running[opening.session_id] = DraftSession.opened(opening, drafter.name)
            drafter.open(session)
            self._sources[opening.session_id] = []
            if index % AHEAD_EVERY == 0 and not params.rejects:
                limits = DraftRequest(opening.session_id, len(PROMPT), K)
                self._ahead[opening.session_id] = AheadRequest(limits, 1, AHEAD_BRANCHES, TreeSchedule(1.0, 1.0))

    def run(self) -> list[Response]:
        drafts_ahead = bool(self._ahead)
        round_id = 0
        while self._running:
            round_id += 1
            self._run_round(round_id)
        assert self._num_tree_rounds or len(self._finished) < BATCH_SIZE or not drafts_ahead, "no tree was used"
        return self._finished

    def _run_round(self, round_id: int) -> None:
        requests = [
            DraftRequest(session_id, len(session.tokens), num_drafts)
            for session_id, session in self._running.items()
            if session_id not in self._ahead
            and (num_drafts := min(K, MAX_TOKENS - (len(session.tokens) - len(PROMPT)) - 1)) > 0
        ]
        proposals = dict(zip((one.session_id for one in requests), self._drafter.propose(requests), strict=True))
        if round_id % 2:  # the round in between must find its drafts on a branch
            self._send_trees(round_id)
        for session_id, session in self._running.items():
            fence = Fence(session_id, "bench", 1, round_id, len(session.tokens), session.digest.value)
            task = VerifyTask(fence, proposals.get(session_id, Proposal(())), trimmable=True)
            early_result = self._verifier.submit("r", task, 0.0)
            assert early_result is None, early_result
        plan = self._verifier.plan(0.0)
        assert plan is not None, "the submitted rounds were not scheduled"
        output = self._verifier.complete(plan, self._engine.step(plan), 0.0)
        assert len(output.results) == output.num_rounds, "a round did not fit into the step"
        for result in output.results:
            assert isinstance(result.outcome, Verdict), result
            self._commit(result.fence.session_id, result.outcome)

    def _send_trees(self, tree_id: int) -> None:
        """The clock stands still, so the trees are complete when the drafter returns."""
        while self._ahead and self._drafter.prefill_pending:
            self._drafter.prefill()
        result = self._drafter.draft_ahead(list(self._ahead.values()), lambda: 0.0, lambda: False)
        updates = [TreeUpdate(request.limits.session_id, 1, tree_id, tree) for request, tree in result.trees]
        failures = self._verifier.receive_trees("r", trees_of(updates), 0.0)
        assert not failures, failures

    def _commit(self, session_id: str, verdict: Verdict) -> None:
        self._num_tree_rounds += bool(verdict.tree_id)
        session = self._running[session_id]
        session.tokens.extend(verdict.tokens)
        session.digest.extend(verdict.tokens)
        self._sources[session_id].extend(verdict.sources)
        if verdict.finish is not None:
            self._finished.append(Response(tuple(session.tokens[len(PROMPT) :]), tuple(self._sources.pop(session_id))))
            self._verifier.release(session_id, 1)
            self._drafter.close(session_id)
            self._ahead.pop(session_id, None)
            del self._running[session_id]


def _next_token_distribution(case: Case, engine: FakeEngine, prefix: Tokens) -> Tensor:
    """Return the target's exact distribution after a prefix of the response, as float64 [V]."""
    tokens = (*PROMPT, *prefix)
    processor = make_logits_processor(
        case.params,
        tokens,
        prompt_len=len(PROMPT),
        vocab_size=VOCAB_SIZE,
        eos=engine.info.eos_token_ids,
        grammar=case.grammar(prefix) if case.grammar else None,
    )
    row = Row(case.params, len(prefix), 0, processor.row() if processor else None)
    return probabilities(processed_logits(engine.next_logits(tokens), row), case.params)


def exact_distributions(case: Case) -> tuple[ResponseDistribution, dict[Tokens, Tensor]]:
    """Return the distribution of whole responses, and the next-token distribution after every possible prefix."""
    engine = make_target()
    stop_tokens = case.params.ends(engine.info.eos_token_ids)
    responses: ResponseDistribution = {}
    next_token: dict[Tokens, Tensor] = {}
    prefixes: dict[Tokens, float] = {(): 1.0}
    while prefixes:
        longer_prefixes = {}
        for prefix, prefix_probability in prefixes.items():
            next_token[prefix] = _next_token_distribution(case, engine, prefix)
            for token, probability in enumerate(next_token[prefix].tolist()):
                if not probability:
                    continue
                tokens = (*prefix, token)
                if token in stop_tokens or len(tokens) == MAX_TOKENS:
                    responses[pad_response(tokens)] = prefix_probability * probability
                else:
                    longer_prefixes[tokens] = prefix_probability * probability
        prefixes = longer_prefixes
    return responses, next_token


def pad_response(tokens: Tokens) -> Tokens:
    return tokens + (PAD,) * (MAX_TOKENS - len(tokens))


def counts_after_rejections(responses: Sequence[Response]) -> dict[Tokens, Counter[int]]:
    """Count the tokens that follow each prefix whose last token replaced a rejected draft token."""
    counts: dict[Tokens, Counter[int]] = {}
    for response in responses:
        for position in range(1, len(response.tokens)):
            if response.sources[position - 1] is TokenSource.CORRECTED:
                counts.setdefault(response.tokens[:position], Counter())[response.tokens[position]] += 1
    return counts
