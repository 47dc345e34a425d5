"""The real verifier and draft worker cores in virtual time: no threads or sockets, and configurable step times."""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import ClassVar

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.errors import draining_refusal
from paceline.common.types.messages import MAX_CREDIT, DraftTask, Resync, ResyncReason, SessionOpen, VerifyTask
from paceline.common.types.workers import ComputeResources, DrafterInfo, DraftInfo, VerifierInfo
from paceline.draft.lanes import BatchOutcome, DrafterBatch
from paceline.draft.worker import DraftWorker
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.interface import Drafter, FeatureDrafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.lookups.prediction import PredictionDrafter
from paceline.drafters.model import ModelDrafter
from paceline.engine import isolation
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.interface import FeatureRows, Slice, StepPlan, StepResult
from paceline.engine.layers.projection import Projector
from paceline.engine.sampling.alternatives import likeliest_tokens
from paceline.engine.sampling.dense_sampler import sample_dense
from paceline.engine.sampling.sampler import Row
from paceline.text.codec import TextCodec
from paceline.text.output_processor import resume
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.native.follow_up import FollowUp
from paceline.verifier.sessions import VerifierLimits
from torch import Tensor

from bench.round_simulator.loops import DraftWorkerLoop, SendDrafts, SendVerdicts, VerifierLoop
from tests.sim.credit import CheckedVerifier
from tests.sim.world import World

TARGET_OPTIONS = FakeOptions(seed=3, spread=2.0, eos=0.01)
DRAFT_OPTIONS = FakeOptions(seed=3, spread=2.0, eos=0.01)
CONTEXT_LENGTH = 512
CLOCK_READS_PER_BATCH = 12  # drafting ahead reads the clock twice per step, so a batch lasts about four steps
OUTDATED_FOLLOW_UP_RATE = 0.3  # the engine's thread may start a follow-up before the event loop has replanned it


@functools.cache
def codec() -> TextCodec:
    return TextCodec(fake_tokenizer_files())


@dataclass(frozen=True, slots=True)
class StepCost:
    """A linear model of a verify step's duration."""

    step_s: float = 0.004
    row_s: float = 0.0001

    def seconds(self, rows: int) -> float:
        return self.step_s + self.row_s * rows

    @property
    def curve(self) -> tuple[tuple[int, float], ...]:
        return tuple((rows, self.seconds(rows)) for rows in (1, 16, 64, 128))


@functools.cache
def _shared_engine(options: FakeOptions) -> FakeEngine:
    """Its cache of logits outlives the simulated processes."""
    return FakeEngine(options)


class SimEngine(FakeEngine):
    """A fake engine that memoises samples, which depend only on the context, sampling options, position and choice."""

    _sample_cache: ClassVar[dict[tuple[object, ...], int]] = {}
    poison: Mapping[str, int] = MappingProxyType({})  # see World

    def next_logits(self, tokens: list[int] | tuple[int, ...]) -> Tensor:
        return _shared_engine(self.options).next_logits(tokens)

    def step(self, plan: StepPlan) -> StepResult:
        logits = self.forward(plan)
        for step_slice in plan.slices:
            if step_slice.end > self.poison.get(step_slice.session_id, CONTEXT_LENGTH):
                raise ZeroDivisionError(step_slice.session_id)
        keys, rows = [], []
        for step_slice in plan.slices:
            tokens = self.held(step_slice.session_id)
            for index in range(step_slice.samples):
                end, position = step_slice.end - step_slice.samples + 1 + index, step_slice.first_noise_position + index
                context = tokens[max(0, end - self.options.order) : end]
                keys.append((self.options, context, step_slice.sampling, position, step_slice.choice))
                rows.append(Row(step_slice.sampling, position, step_slice.choice))
        new = [index for index, key in enumerate(keys) if key not in self._sample_cache]
        if new:
            sampled = sample_dense(logits[new], [rows[index] for index in new]).tolist()
            self._sample_cache.update(zip((keys[index] for index in new), sampled, strict=True))
        tokens_by_row = iter([self._sample_cache[key] for key in keys])
        samples = tuple(tuple(next(tokens_by_row) for _ in range(step_slice.samples)) for step_slice in plan.slices)
        confidences = _confidences(plan, logits)
        if not any(step_slice.alternatives for step_slice in plan.slices):
            return StepResult(samples, 0.0, confidences=confidences)
        likeliest = iter(likeliest_tokens(logits, rows, max(step_slice.alternatives for step_slice in plan.slices)))
        alternatives = tuple(tuple(next(likeliest) for _ in range(step_slice.samples)) for step_slice in plan.slices)
        return StepResult(samples, 0.0, distributions=alternatives, confidences=confidences)


def _confidences(plan: StepPlan, logits: Tensor) -> tuple[float | None, ...]:
    if not any(piece.confidence for piece in plan.slices):
        return ()
    highest = logits.softmax(-1).amax(-1).tolist()
    ends = itertools.accumulate(piece.samples for piece in plan.slices)
    return tuple(highest[end - 1] if piece.confidence else None for piece, end in zip(plan.slices, ends, strict=True))


def fake_target_engine(projectors: Sequence[Projector] = (), kv_tokens: int = 65536) -> SimEngine:
    return SimEngine(TARGET_OPTIONS, kv_tokens=kv_tokens, sleep=None, projectors=projectors)


class SimProcess:
    """A worker's process. It provides its loop's timers, so that a crash cancels what was scheduled."""

    loop: VerifierLoop | DraftWorkerLoop

    def __init__(self, world: World, address: str) -> None:
        self.world, self.address = world, address
        self.generation = 0  # changes on every start and crash
        self.start()

    def start(self) -> None:
        self.alive, self.generation, self.draining = True, self.generation + 1, False

    def crash(self) -> None:
        self.alive, self.generation = False, self.generation + 1

    @property
    def now(self) -> float:
        return self.world.now

    def at(self, time_s: float, action: Callable[[], None]) -> None:
        generation = self.generation
        self.world.at(time_s, lambda: action() if generation == self.generation else None)

    @property
    def sessions(self) -> int:
        return self.loop.core.sessions

    def open(self, opening: SessionOpen) -> str:
        if self.draining:
            raise draining_refusal(self.address)
        self.loop.core.open(opening, self.now)
        return self.loop.core.incarnation

    def release(self, session_id: str, epoch: int) -> None:
        self.loop.core.release(session_id, epoch)

    def drop_router(self, router_id: str) -> None:
        self.loop.core.drop_router(router_id)


class SimVerifier(SimProcess):
    def __init__(
        self,
        world: World,
        address: str,
        send: SendVerdicts,
        cost: StepCost,
        step_failure_rate: float,
        *,
        max_sessions: int = 64,
        projectors: Sequence[Projector] = (),
        kv_tokens: int = 65536,
        max_credit: int = MAX_CREDIT,
    ) -> None:
        """``max_sessions`` is the real limit. The verifier advertises 64, as if other routers used the rest."""
        self._send, self._cost = send, cost
        self._max_sessions, self._projectors, self._kv_tokens = max_sessions, tuple(projectors), kv_tokens
        self.pump: Callable[[], None] = lambda: None  # sends pending context features
        self._step_failure_rate = step_failure_rate
        self._max_credit = max_credit
        self.step_times: list[tuple[float, float]] = []  # start and end
        super().__init__(world, address)

    def start(self) -> None:
        super().start()
        self.engine = fake_target_engine(self._projectors, self._kv_tokens)
        self.engine.poison = self.world.poison
        limits = VerifierLimits(max_sessions=self._max_sessions, step_tokens=128)
        incarnation = f"{self.address}#{self.generation}"
        self.verifier = CheckedVerifier(
            self.world,
            self._max_credit,
            self.engine,
            self.engine.info,
            limits=limits,
            incarnation=incarnation,
            detokenizer=codec().detokenizer,
            cost_curve=self._cost.curve,
        )
        self.loop = VerifierLoop(self, self.verifier, self._start_step, self._send)

    @property
    def info(self) -> VerifierInfo:
        info = self.engine.info
        return VerifierInfo(
            incarnation=self.verifier.incarnation,
            model_id=info.model_id,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            vocab_size=info.vocab_size,
            context_length=CONTEXT_LENGTH,
            tokenizer_fingerprint=codec().fingerprint,
            eos_token_ids=info.eos_token_ids,
            max_sessions=64,
            max_draft_tokens=32,
            cost_curve=self._cost.curve,
            max_credit=self._max_credit,
            projectors=tuple(info.features),
            resources=ComputeResources(self.address),
        )

    def receive(self, router_id: str, tasks: Sequence[VerifyTask | Trees]) -> None:
        self.loop.receive(router_id, tasks)
        self.pump()

    def _start_step(self, plan: StepPlan) -> None:
        spans = self.verifier.feeds.step_ranges(plan)
        located = [self.engine.locate_features(span.session_id, span.feed.projector, *span[2:]) for span in spans]
        self._run(plan, spans, located)

    def _run(self, plan: StepPlan, spans: Sequence[FeatureRange] = (), located: Sequence[FeatureRows] = ()) -> None:
        end = self.now + self._cost.seconds(plan.rows)
        self.step_times.append((self.now, end))
        self.at(end, functools.partial(self._complete, plan, spans, located, self.verifier.follow_up()))

    def _following(self, result: StepResult, planned_at_start: FollowUp | None) -> StepPlan | None:
        current = self.verifier.follow_up()
        follow_up = planned_at_start if self.world.rng.random() < OUTDATED_FOLLOW_UP_RATE else current
        plan = follow_up.plan(result) if follow_up else None
        if plan is not None:
            self.world.occurred.update(follow_up=1, outdated_follow_up=follow_up != current)
        return plan

    def _complete(
        self, plan: StepPlan, spans: Sequence[FeatureRange], located: Sequence[FeatureRows], follow_up: FollowUp | None
    ) -> None:
        broken = self.world.rng.random() < self._step_failure_rate
        now, following, duration_s = self.now, None, self._cost.seconds(plan.rows)
        if broken:
            served = self.verifier.fail(plan, now)
        else:
            result = replace(isolation.step(self.engine, plan), duration_s=duration_s)
            following = self._following(result, follow_up)
            served = self.verifier.complete(plan, result, now, following)
            self.world.occurred.update(discarded_row=len(plan.slices) - served.num_rounds)
            for span, data in zip(spans, self.engine.read_features(located), strict=True):
                self.verifier.feeds.send_step_features(span, data)
        self.verifier.check_integrity()
        report = self.verifier.report(plan, duration_s)
        for item in served.results:
            self.verifier.check_credit(item)
            self.verifier.record(item)
            if isinstance(item.outcome, Resync) and item.outcome.reason is ResyncReason.FAILED:
                self.world.log(f"{item.fence.session_id} fails on {self.address}")
        self.loop.finish(served, report, has_follow_up=following is not None)
        if following is not None:
            self._run(following)
        self.pump()


class SimDraft(SimProcess):
    """A simulated draft worker with an n-gram drafter and a model drafter."""

    def __init__(
        self,
        world: World,
        address: str,
        send: SendDrafts,
        batch_duration_s: Callable[[], float],
        make_feature_drafter: Callable[[], FeatureDrafter] | None = None,
        *,
        quality: float,
    ) -> None:
        """``make_feature_drafter``, if given, creates an additional drafter that becomes the default."""
        self._send, self._batch_duration_s = send, batch_duration_s
        self._options = replace(DRAFT_OPTIONS, quality=quality)
        self._make_feature_drafter = make_feature_drafter
        self.send_feature_replies: Callable[[], None] = lambda: None  # sends flow-control replies to verifiers
        self.received_tasks: list[DraftTask] = []
        super().__init__(world, address)

    def start(self) -> None:
        super().start()
        self.engine = draft_engine = SimEngine(self._options, sleep=None, duration=lambda _: 0.0, model_id="guess")
        draft_engine.poison = self.world.poison
        drafters: tuple[Drafter, ...] = (
            create_auto_drafter(ModelDrafter(draft_engine), NgramDrafter(), PredictionDrafter()),
            NgramDrafter(),
        )
        if self._make_feature_drafter is not None:
            drafters = (self._make_feature_drafter(), *drafters)
        self.feature_drafters = [drafter for drafter in drafters if isinstance(drafter, FeatureDrafter)]
        incarnation = f"{self.address}#{self.generation}"
        self.worker = DraftWorker(drafters, drafters[0].name, incarnation=incarnation, max_ahead_outcomes=3)
        self.loop = DraftWorkerLoop(self, self.worker, self._run, self._record_and_send)

    def _record_and_send(self, router_id, results) -> None:
        provenance = self.world.provenance
        incarnation = self.worker.incarnation
        self._send(router_id, [provenance.mark(one, incarnation) if isinstance(one, Trees) else one for one in results])

    @property
    def info(self) -> DraftInfo:
        return DraftInfo(
            incarnation=self.worker.incarnation,
            drafters=(
                *(DrafterInfo(drafter.name, "", True, drafter.projector) for drafter in self.feature_drafters),
                *(
                    DrafterInfo(name, drafts_ahead=name != "ngram")
                    for name in self.worker.names
                    if name not in {drafter.name for drafter in self.feature_drafters}
                ),
            ),
            default_drafter=self.worker.default,
            max_sessions=64,
            max_draft_tokens=self.worker.max_draft_tokens,
            resources=ComputeResources(self.address),
        )

    def receive(self, router_id: str, tasks: Sequence[DraftTask | Commits]) -> None:
        self.received_tasks += [task for task in tasks if isinstance(task, DraftTask)]
        self.loop.receive(router_id, tasks)
        self.send_feature_replies()

    def _run(self, batch: DrafterBatch) -> None:
        stepwise = batch
        if batch.ahead is not None and self.world.rng.random() < 0.3:  # events then occur while branches are alive
            stepwise = replace(batch, ahead=replace(batch.ahead, interrupted=lambda: True))
        duration_s = self._batch_duration_s()
        clock = itertools.count(self.now, duration_s / CLOCK_READS_PER_BATCH if batch.ahead else 0.0)
        outcome = self.worker.run(stepwise, clock.__next__)
        assert outcome.ahead_error is None, repr(outcome.ahead_error)
        self.at(
            outcome.ended_s if batch.ahead else self.now + duration_s, functools.partial(self._complete, batch, outcome)
        )

    def _complete(self, batch: DrafterBatch, outcome: BatchOutcome) -> None:
        self.loop.finish(batch, outcome)
        self.worker.check_integrity()
        self.send_feature_replies()


def decode_without_speculation(opening: SessionOpen) -> tuple[tuple[int, ...], str]:
    """Return the reference tokens and text: the fake target decoding one token per step."""
    engine = fake_target_engine()
    prompt, committed = opening.tokens[: opening.prompt_len], opening.tokens[opening.prompt_len :]
    output = resume(
        opening.sampling,
        prompt,
        committed,
        context_length=CONTEXT_LENGTH,
        eos=engine.info.eos_token_ids,
        detokenizer=codec().detokenizer,
    )
    assert engine.reserve("s", CONTEXT_LENGTH)
    tokens, texts, start = list(opening.tokens), [], 0
    while output.finish is None:
        step_slice = Slice("s", start, tuple(tokens[start:]), 1, opening.sampling, opening.prompt_len, opening.choice)
        ((token,),) = engine.step(StepPlan(len(tokens), (step_slice,))).samples
        start = len(tokens)
        tokens.append(token)
        texts.append(output.push(token))
    return tuple(tokens[opening.prompt_len :]), "".join(texts)
