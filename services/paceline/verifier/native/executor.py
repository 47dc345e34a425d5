"""Runs a native verifier's steps on its engine, and moves their context features and KV blocks."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.engine import isolation
from paceline.engine.interface import Engine, FeatureRows, StepPlan, StepResult
from paceline.engine.kv_cache.block_layout import Block
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.vision.images import NativeImages
from paceline.verifier.executor import Executor
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.native.block_cache import CHECKPOINTS, NativeBlockCache
from paceline.verifier.native.follow_up import FollowUp
from paceline.verifier.native.image_encoder import ImageEncoder
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.tiers.connector import KvConnector
from paceline.verifier.verifier import StepOutput

log = logging.getLogger(__name__)

READ_TIMEOUT_S = 120.0  # a read queues behind the running step


@dataclass(slots=True)
class StepOutcome:
    result: StepResult
    features: Sequence[tuple[FeatureRange, bytes]] = ()
    following: StepPlan | None = None  # already started


class NativeExecutor(Executor):
    """``wake`` is called when a session's prefix has been loaded, or its images have been encoded."""

    def __init__(
        self,
        verifier: NativeVerifier,
        engine: Engine,
        thread: ComputeThread,
        *,
        connect: Connect,
        tiers: TieredCache | None,
        wake: Callable[[], None],
        images: NativeImages | None = None,
    ) -> None:
        kv_connector = None
        if tiers is not None:
            cache = NativeBlockCache(engine.blocks, thread)
            kv_connector = KvConnector(verifier, cache, tiers, token_s=verifier.prefill_token_s, wake=wake)
        super().__init__(verifier.feeds, kv_connector, connect)
        self._verifier = verifier
        self._engine = engine
        self._thread = thread
        self._image_encoder = None if images is None else ImageEncoder(verifier, images, thread, wake)

    def plan(self, now: float) -> StepPlan | None:
        """Return the verifier's next step, and start to encode the images that it has held sessions back for."""
        plan = self._verifier.plan(now)
        if self._image_encoder is not None:
            self._image_encoder.start_new()
        return plan

    def close(self) -> None:
        if self._image_encoder is not None:
            self._image_encoder.close()

    def prepare(self, plan: StepPlan) -> Callable[[], StepOutcome]:
        """Return the function that runs a step in the engine's thread."""
        ranges = self._verifier.feeds.step_ranges(plan)
        return partial(self._execute, plan, ranges, [self._locate(span) for span in ranges])

    def follow_up(self) -> Callable[[StepOutcome], tuple[StepPlan, Callable[[], StepOutcome]] | None] | None:
        """Return a function with which the engine's thread prepares the next step from the running one's outcome."""
        follow_up = self._verifier.follow_up()
        return None if follow_up is None else partial(self._prepare_follow_up, follow_up)

    def _prepare_follow_up(
        self, follow_up: FollowUp, outcome: StepOutcome
    ) -> tuple[StepPlan, Callable[[], StepOutcome]] | None:
        plan = outcome.following = follow_up.plan(outcome.result)
        return None if plan is None else (plan, partial(self._execute, plan, (), ()))

    def complete(self, plan: StepPlan, outcome: StepOutcome, now: float) -> tuple[StepOutput, float]:
        """Commit a step. Return its output and its duration in seconds."""
        output = self._verifier.complete(plan, outcome.result, now, outcome.following)
        if self._kv_connector is not None:
            self._save_new_blocks(self._kv_connector, plan, outcome.result.duration_s)
        for feature_range, data in outcome.features:
            self._verifier.feeds.send_step_features(feature_range, data)
        self.wake()
        return output, outcome.result.duration_s

    def _save_new_blocks(self, connector: KvConnector, plan: StepPlan, duration_s: float) -> None:
        blocks = self._engine.blocks
        prefills = []
        for piece in plan.slices:
            if len(piece.tokens) > max(1, piece.samples):
                prefills.append((piece.start, piece.end))
            # A step may reach a checkpoint among the drafts that it replays.
            if blocks.checkpoints is None and piece.start // PAGE == piece.end // PAGE:  # it filled no page
                continue
            session = self._verifier.session(piece.session_id)
            if session is not None and (new := blocks.take_new(piece.session_id)) is not None:
                connector.save(session, new.end, [Block(CHECKPOINTS, end) for end in new.checkpoint_ends])
        connector.on_step(prefills, duration_s, has_decodes=len(prefills) < len(plan.slices))

    def _locate(self, span: FeatureRange) -> FeatureRows:
        """Submit the read to the engine's thread without yielding, before any pages can change."""
        return self._engine.locate_features(span.session_id, span.feed.projector, span.start, span.end)

    async def _backfill(self, span: FeatureRange) -> bytes | None:
        rows = self._locate(span)
        if rows.missing:
            return None
        [data] = await self._thread.run(partial(self._engine.read_features, [rows]), limit_s=READ_TIMEOUT_S)
        return data

    def _execute(self, plan: StepPlan, ranges: Sequence[FeatureRange], rows: Sequence[FeatureRows]) -> StepOutcome:
        result = isolation.step(self._engine, plan)  # a session that breaks the step fails alone
        if not ranges:
            return StepOutcome(result)
        try:
            return StepOutcome(result, list(zip(ranges, self._engine.read_features(rows), strict=True)))
        except Exception:  # the tokens are still valid; features are optional and can be backfilled
            log.exception("step %d: failed to read context features", plan.step_id)
            return StepOutcome(result)
