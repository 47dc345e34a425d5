"""Drafting ahead (speculative speculative decoding, arXiv 2603.03251) with a draft model.

While a proposal is being verified, one step over its tokens predicts the likeliest outcomes. Each outcome becomes a
branch: a fork of the session's KV cache, on which the next round is drafted. All branches of all sessions share their
steps, and are freed as soon as they are finished, cancelled or due.

The number of branches is what the idle time until the verdict allows. Work can be interrupted after any step. A
branch that is unfinished at the verdict, or too short to send, is continued on demand.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count

from paceline.drafters.interface import AheadRequest, AheadResult, DraftRequest, Guess
from paceline.drafters.model_drafts import ModelDraft, ModelSession, engine_step, fast_step
from paceline.engine import isolation
from paceline.engine.interface import DraftStepper, ForkingEngine, Slice, StepPlan
from paceline.speculation.guesses import better, max_tokens_of, model_request
from paceline.speculation.length import DraftedToken
from paceline.speculation.outcomes import outcomes
from paceline.speculation.step_budget import StepBudget
from paceline.types.messages import EMPTY_PROPOSAL, Candidate, Candidates, Proposal
from paceline.types.moving_average import Ema

MIN_BRANCHES = 2  # per session; with time for fewer, predicting its outcomes does not pay
MIN_PROBABILITY = 0.004  # of an outcome that gets a branch, however cheap its rows are
MIN_STEPS = 2  # with time for fewer, candidates would rarely be long enough to use
PLANNED_STEPS = 5  # time is planned for this many steps of all branches; most end sooner, and leave time to the others
PLANNED_BRANCHES = 4  # per session; if time is short, fewer steps are planned rather than fewer branches than this
# Idle time is not quite free: a step takes memory bandwidth from a verifier on its host, and can delay a real request.
STEP_COST_SHARE = 0.1
LOST_SHARE = 0.5  # of the gain that a short candidate forgoes; the next round drafts the same easy tokens for free

Clock = Callable[[], float]


@dataclass(slots=True)
class _Branch:
    request: DraftRequest  # the round after the outcome
    guess: Guess | None
    run: ModelDraft
    probability: float
    forked: bool = False

    @property
    def next_token_value_s(self) -> float:
        """The time that one more token is expected to save, given that the branch may not be used."""
        wanted = self.forked and self.run.active
        return self.probability * self.run.state.length.next_token_value_s() if wanted else 0.0

    def is_too_short(self, step_s: float) -> bool:
        """Whether the draft was cut so short that drafting on demand, at ``step_s`` a token, gains more."""
        if not self.next_token_value_s:
            return False
        prices, run = self.request.prices, self.run
        saved_s = step_s * (len(run.drafts) + 1)  # the round trip counts as one more step
        forgone = LOST_SHARE * run.state.length.forgone_gain(run.max_tokens, step_s)
        return not prices.token_s or forgone > prices.cost(saved_s)


@dataclass(slots=True)
class _Job:
    """The branches of one session."""

    request: AheadRequest
    branches: list[_Branch] = field(default_factory=list)

    def worth_extending(self, min_value_s: float) -> list[ModelDraft]:
        """Return the drafts that want another token, or none if together they would save no more than this."""
        values_s = [branch.next_token_value_s for branch in self.branches]
        runs = [branch.run for branch, value_s in zip(self.branches, values_s, strict=True) if value_s]
        return runs if sum(values_s) > min_value_s else []


class AheadDrafting:
    """Runs in the drafter's thread.

    Args:
        name: the drafter that candidates are attributed to.
        on_demand: the step times of ordinary drafts.
    """

    def __init__(
        self, engine: ForkingEngine, stepper: DraftStepper | None, step_tokens: int, name: str, on_demand: StepBudget
    ) -> None:
        self._engine = engine
        self._stepper = stepper
        self._step_tokens = step_tokens
        self._name = name
        self._on_demand = on_demand
        self._budget = StepBudget(engine.cost_curve(), step_tokens)  # wall time, which includes the bookkeeping
        self._jobs: dict[str, _Job] = {}
        self._finished: dict[str, _Job] = {}  # kept until the next round, which may use or continue a branch
        self._fork_ids = count()
        self._idle_share = Ema(0.2, 1.0)  # of the time in which jobs were pending
        self._paused_at: float | None = None
        self._setup_s = Ema(0.2, 0.0)  # host time to create one branch
        self._finish_s = Ema(0.2, 0.0)  # and to turn it into a candidate

    @property
    def pending(self) -> bool:
        return bool(self._jobs)

    def forget(self, session_id: str) -> None:
        """Cancel a session's work, after which its own KV cache may be written again."""
        self._finished.pop(session_id, None)
        if (job := self._jobs.pop(session_id, None)) is not None:
            self._free(job)
        if not self._jobs:
            self._paused_at = None

    def take_drafts(self, request: DraftRequest, text: Sequence[int]) -> list[DraftedToken]:
        """Cancel a session's work, and return any tokens already drafted for ``request``."""
        job = self._jobs.get(request.session_id) or self._finished.get(request.session_id)
        self.forget(request.session_id)
        if job is None:
            return []
        outcome = tuple(text[job.request.round.base_len : request.base_len])
        drafts = {branch.run.outcome: branch.run.state.length.drafted for branch in job.branches}
        if outcome in drafts:
            return drafts[outcome]
        drafted = drafts.get(outcome[:-1], [])  # see ``Candidates.find``
        return drafted[1:] if drafted and drafted[0].token == outcome[-1] else []

    def cancel_all(self) -> bool:
        """Cancel all work, and return whether there was any."""
        jobs, self._jobs, self._paused_at = self._jobs, {}, None
        for job in jobs.values():
            self._free(job)
        return bool(jobs)

    def begin_round(self, request: AheadRequest, state: ModelSession) -> None:
        """End the previous round's work. If this round uses a candidate, calibrate with it as with any draft."""
        drafted = self.take_drafts(request.round, state.session.tokens)
        if request.was_candidate:
            state.length.begin(request.round)
            for token in drafted:
                state.length.add(*token)

    def admit(self, requests: Sequence[AheadRequest], now: float) -> list[AheadRequest]:
        """Return the requests for which there is idle time."""

        def too_many(count: int) -> bool:
            rows = sum(len(request.proposal.tokens) + 1 for request in requests[:count])
            capacity = self._capacity(requests[:count], now + self._budget.step_s(rows))
            return rows > self._step_tokens or capacity < MIN_BRANCHES * count

        requests = [request for request in requests if request.deadline_s > now]
        admitted = requests[: bisect_left(range(1, len(requests) + 1), True, key=too_many)]
        if requests and not admitted:  # estimates change only with use, so let them recover
            self._budget.skip()
            self._idle_share.add(1.0)
            self._setup_s.add(0.0)
            self._finish_s.add(0.0)
        return admitted

    def start(self, parents: Sequence[tuple[AheadRequest, ModelDraft]], clock: Clock) -> None:
        """Predict the outcomes of the runs' proposals in one step, and create branches for the likeliest."""
        if not parents:
            return
        result = isolation.step(self._engine, StepPlan(0, tuple(_prediction_slice(*parent) for parent in parents)))
        # A branch adds a row to each step, and saves a whole step per token if it is used.
        row_s = (self._budget.step_s(2 * PLANNED_BRANCHES) - self._budget.step_s(PLANNED_BRANCHES)) / PLANNED_BRANCHES
        step_s = self._on_demand.step_s(1)
        min_probability = max(MIN_PROBABILITY, STEP_COST_SHARE * row_s / step_s if step_s else 0.0)
        ranked = []
        for index, ((request, run), predicted) in enumerate(zip(parents, result.by_slice(), strict=True)):
            if predicted.error is not None:
                run.state.error = predicted.error
                continue
            run.advance(len(run.sequence.pending))
            room = _room(run, request.round.base_len, self._engine.info.context_length)
            useful = (
                outcome
                for outcome in outcomes(request.proposal, predicted.distributions, _bonus_guess(request))
                if outcome.probability >= min_probability
                and len(outcome.tokens) < room
                and run.ends.isdisjoint(outcome.tokens)
            )
            ranked += [(*outcome, index) for outcome in heapq.nlargest(request.max_outcomes, useful)]
        started = clock()
        capacity = max(self._capacity([request for request, _ in parents], started), MIN_BRANCHES * len(parents))
        chosen = heapq.nlargest(capacity, ranked)
        for probability, tokens, index in chosen:
            request, run = parents[index]
            self._add_branch(self._jobs.setdefault(request.round.session_id, _Job(request)), run, tokens, probability)
        _observe_per_branch(self._setup_s, clock() - started, len(chosen))

    def run(self, clock: Clock, interrupted: Callable[[], bool]) -> list[AheadResult]:
        """Step until a job is finished or due, or until interrupted. Returns the candidates of the jobs that ended."""
        if not self._jobs:
            return []
        started = clock()
        ended: list[_Job] = []
        runs = (branch.run for job in self._jobs.values() for branch in job.branches)
        if self._stepper is None or any(run.needs_full_sampler for run in runs):
            self._run_steps(None, clock, interrupted, ended)
        else:
            self._stepper.run_consecutively(partial(self._run_steps, self._stepper, clock, interrupted, ended))
        now = clock()
        elapsed_s = now - (started if self._paused_at is None else self._paused_at)
        self._idle_share.add((now - started) / elapsed_s if elapsed_s > 0 else 1.0)
        results = [self._finish(job) for job in ended]
        _observe_per_branch(self._finish_s, clock() - now, sum(len(job.branches) for job in ended))
        self._paused_at = clock() if self._jobs else None
        return [result for result in results if result.candidates.by_outcome]

    def _capacity(self, requests: Sequence[AheadRequest], now: float) -> int:
        """Return how many new branches can be drafted by the requests' earliest deadline."""
        available_s = (min(request.deadline_s for request in requests) - now) * self._idle_share.get(1.0)
        num_running = sum(branch.forked for job in self._jobs.values() for branch in job.branches)
        # A fixed K must be drafted in full.
        fixed = max((request.round.max_tokens for request in requests if not request.round.prices.token_s), default=0)
        steps = min(PLANNED_STEPS, max(request.round.max_tokens for request in requests))

        def seconds(num_branches: int) -> float:
            host_s = num_branches * (self._setup_s.get(0.0) + self._finish_s.get(0.0))
            return host_s + max(steps, fixed) * self._budget.step_s(num_running + num_branches)

        while steps > MIN_STEPS and seconds(PLANNED_BRANCHES * len(requests)) > available_s:
            steps -= 1
        return bisect_right(range(1, self._step_tokens - num_running + 1), available_s, key=seconds)

    def _add_branch(self, job: _Job, parent: ModelDraft, outcome: tuple[int, ...], probability: float) -> None:
        current = job.request.round
        base_len = current.base_len + len(outcome)
        room = _room(parent, base_len, self._engine.info.context_length)
        request = replace(
            current,
            base_len=base_len,
            max_tokens=min(current.max_tokens, room),
            max_lookup_tokens=min(current.max_lookup_tokens, room),
            hint=(),
            alternative_gain=0.0,
        )
        guess = None if job.request.guess is None else job.request.guess(outcome, request)
        max_tokens = max_tokens_of(request, self._engine.info.model_id)
        length = parent.state.length.branch(model_request(request, max_tokens or request.max_tokens, guess))
        fork_id = f"\0ahead {next(self._fork_ids)}"  # cannot collide with a real session id
        position = parent.position(base_len)
        sequence = replace(parent.sequence, session_id=fork_id, start=position - 1, pending=[outcome[-1]])
        state = ModelSession(parent.state.session, length, parent.state.logits_processor)
        run = ModelDraft(state, sequence, [], max_tokens, parent.ends, outcome=outcome, num_skipped=parent.num_skipped)
        branch = _Branch(request, guess, run, probability)
        runs_model = length.worth_starting(max_tokens)
        if runs_model and not self._engine.fork(current.session_id, fork_id, position - 1, position + max_tokens):
            return
        branch.forked = runs_model
        job.branches.append(branch)
        if runs_model:
            branch.run.append_forced()

    def _run_steps(
        self, stepper: DraftStepper | None, clock: Clock, interrupted: Callable[[], bool], ended: list[_Job]
    ) -> None:
        now = clock()
        while True:
            min_value_s = STEP_COST_SHARE * self._on_demand.step_s(1) / len(self._jobs)
            active = {key: job.worth_extending(min_value_s) for key, job in self._jobs.items()}
            runs = [run for job_runs in active.values() for run in job_runs]
            rows = sum(len(run.sequence.pending) for run in runs)
            num_branches = sum(len(job.branches) for job in self._jobs.values())
            step_ends = now + self._budget.step_s(rows) + num_branches * self._finish_s.get(0.0)
            ended += (job for key, job in self._jobs.items() if not active[key] or step_ends > job.request.deadline_s)
            if ended:
                return
            if stepper is not None and rows <= self._step_tokens:
                fast_step(stepper, runs)
            else:
                engine_step(self._engine, runs, min(rows, self._step_tokens))
            started, now = now, clock()
            if now > started:
                self._budget.observe(rows, now - started)
            if interrupted():
                return

    def _finish(self, job: _Job) -> AheadResult:
        current = job.request.round
        self._finished[current.session_id] = self._jobs.pop(current.session_id)
        step_s = self._on_demand.step_s(1)
        candidates = {}
        for branch in job.branches:
            run = branch.run
            if run.state.error is None and not branch.is_too_short(step_s):
                proposal = better(branch.request, run.proposal(self._name, self._engine.info.model_id), branch.guess)
                candidates[run.outcome] = Candidate(proposal, int(1e6 * step_s * len(run.drafts)))
        self._free(job)
        return AheadResult(current.session_id, current.base_len, Candidates(candidates))

    def _free(self, job: _Job) -> None:
        for branch in job.branches:
            if branch.forked:
                branch.forked = False
                self._engine.free(branch.run.sequence.session_id)


def _bonus_guess(request: AheadRequest) -> Proposal:
    """Return the lookups' guess at the token after the whole proposal, which the model may not foresee."""
    drafts = request.proposal.tokens
    if request.guess is None:
        return EMPTY_PROPOSAL
    after = replace(request.round, base_len=request.round.base_len + len(drafts), max_tokens=1, max_lookup_tokens=0)
    return request.guess(drafts, after).proposal


def _observe_per_branch(estimate: Ema, seconds: float, num_branches: int) -> None:
    if num_branches:
        estimate.add(seconds / num_branches)


def _room(run: ModelDraft, base_len: int, context_length: int) -> int:
    """Return how many tokens can be drafted after ``base_len``. The output's last token needs no draft."""
    session = run.state.session
    return min(session.prompt_len + session.sampling.max_tokens - 1 - base_len, context_length - run.position(base_len))


def _prediction_slice(request: AheadRequest, run: ModelDraft) -> Slice:
    sequence, drafts, processor = run.sequence, request.proposal.tokens, run.state.logits_processor
    return Slice(
        session_id=sequence.session_id,
        start=sequence.start,
        tokens=tuple(sequence.pending),
        samples=len(drafts) + 1,
        sampling=sequence.sampling,
        prompt_len=sequence.prompt_len,
        choice=sequence.choice,
        logits_processors=processor.rows(drafts) if processor else (),
        alternatives=request.max_outcomes + 1,  # one may be the draft token itself
    )
