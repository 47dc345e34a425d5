"""The engine for causal language models from Hugging Face. ``probe`` checks what a model must satisfy.

A step is one forward pass over the flattened rows of all its slices. In deterministic mode it is batch-invariant: a
row's logits are bitwise independent of the batch, the verification length and the chunking of the prompt. The backend
guarantees this for matmuls and attention, and the rest of a transformer works row by row.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.common.types.capabilities import Capabilities
from paceline.common.types.images import ImageSupport
from paceline.common.types.params import NOTHING_SUPPRESSED, SuppressedTokens
from paceline.engine import numerics, probe, timing
from paceline.engine.backends.interface import FusedPredictionLayer, PredictionInput, PredictionStep
from paceline.engine.backends.torch.recurrence import with_recurrence
from paceline.engine.batch import Batch, ImageRows
from paceline.engine.draft_loop import DeviceDraftLoop, LoopSampler
from paceline.engine.interface import (
    DraftLoop,
    DraftStepper,
    EngineInfo,
    FeatureRows,
    HiddenStates,
    StepPlan,
    StepResult,
)
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.kv_cache.pages import BlockTable, KvRequest, context_exceeded
from paceline.engine.kv_cache.plan import KvCosts, KvDemand, KvPlan, plan_cache
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.attention import use_attention
from paceline.engine.layers.linear import Linear
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.projection import Projection, Projector
from paceline.engine.models.context import fix_context, longrope_boundary
from paceline.engine.models.layer_sample import only_layers
from paceline.engine.models.taps import StateRecorder, Taps
from paceline.engine.prepare import COLD_START, TorchOptions, WarmStart, prepare
from paceline.engine.resources import resources_of
from paceline.engine.sampling.sampler import Row, sample
from paceline.engine.step_output import draw
from paceline.engine.vision.images import NativeImages
from paceline.engine.vision.rows import PlacedImage, add_images

_PROBE_ROWS = 16  # the unit of row counts in checks and timings, unless the row tile is larger


class _Forward(NamedTuple):
    logits: Tensor
    hidden: tuple[HiddenStates | None, ...]


class TorchEngine:
    """Implements ``Engine``, ``DraftEngine`` and ``ForkingEngine``.

    Args:
        model: a model with an LM head, in the dtype to run in. The engine takes ownership and modifies it.
        projectors: the projectors whose context features are kept for drafters, with distinct fingerprints.

    Raises:
        Unsupported: the model cannot run batch-invariantly, or its hidden states are needed but inaccessible.
        InvalidRequest: a projector does not fit the model, or an option is unknown.
    """

    def __init__(
        self,
        model: Any,
        *,
        model_id: str,
        fingerprint: str,
        options: TorchOptions,
        projectors: Sequence[Projector] = (),
        warm: WarmStart = COLD_START,
        progress: Callable[[str], None] = lambda line: None,
        suppressed: SuppressedTokens = NOTHING_SUPPRESSED,
    ) -> None:
        config = model.config.get_text_config()
        probe.check_config(config)
        self._device = torch.device(options.device)
        self._suppressed = suppressed
        self._images: NativeImages | None = None
        self._session_images: dict[str, list[PlacedImage]] = {}  # of the admitted sessions that have any
        self._dtype: torch.dtype = model.dtype
        self._model = model.eval().requires_grad_(False).to(self._device)
        context = fix_context(self._model, options.context_length)
        self.prepared = prepared = prepare(self._model, options, warm, progress)
        self._backend = backend = prepared.choice.backend
        self._layout = layout = prepared.layout
        self._feature_widths = {projector.fingerprint: projector.width for projector in projectors}
        recurrent = tuple(prepared.trace.recurrent_shapes)
        self.kv_costs = KvCosts(
            prepared.trace.cache_shape(self._dtype.itemsize, getattr(config, "max_position_embeddings", None)),
            feature_bytes=sum(self._feature_widths.values()) * self._dtype.itemsize,
            step_tokens=options.step_tokens,
        )
        self.kv_plan = self._plan_cache(options, context)
        self._table = BlockTable(self.kv_plan.tokens, states=self.kv_plan.states, windows=self.kv_plan.windows)
        self._store_options: dict[str, Any] = {
            "dtype": self._dtype,
            "device": self._device,
            "widths": self._feature_widths,
            "zero_on_reuse": not backend.ragged,
            "recurrent": recurrent,
        }
        self._store = KVStore(
            prepared.shapes, self._table, windowed_layers=self.kv_costs.windowed_layers, **self._store_options
        )
        facts = numerics.facts(
            fingerprint=fingerprint,
            dtype=self._dtype,
            device=None if prepared.portable else self._device,
            engine=prepared.facts() | _rope_facts(config, context),
            thread_invariant=prepared.fused_model is not None,
            suppressed=suppressed,
        )
        self.info = EngineInfo(
            model_id=model_id,
            fingerprint=fingerprint,
            vocab_size=config.vocab_size,
            context_length=context or self._table.tokens,
            eos_token_ids=_eos_token_ids(model),
            numerics=facts,
            numerics_class=numerics.numerics_class(facts),
            kv_tokens=self._table.tokens,
            row_tile=layout.row_tile,
            layers=len(prepared.shapes),
            hidden_size=config.hidden_size,
            features={name: width * self._dtype.itemsize for name, width in self._feature_widths.items()},
            feature_dtype=facts["dtype"],
            capabilities=Capabilities(identical_text=options.deterministic),
            resources=resources_of(self._device),
            state_sessions=self._table.states.capacity.sessions if self._table.states else None,
        )
        self._prefix_class = numerics.prefix_class(self.info)
        page_format = (str(self._dtype), backend.kv_layout, tuple(prepared.shapes), *recurrent)
        self.blocks = Blocks(
            self._table,
            self._store,
            self._prefix_class,
            facts=page_format,
            checkpoints=self._store.checkpoint_memory,
            split=self._store.page_split,
        )
        self._taps = Taps(self._model, self.info.layers)
        self._projections = [self._projection(projector) for projector in projectors]
        self._feature_layers = {layer for projector in projectors for layer in projector.layers}
        if options.deterministic and warm.checked_class != self.info.numerics_class:
            progress("checking batch invariance")
            # Span more than one matmul tile and, for torch attention, more than one query tile.
            tile = max(layout.row_tile, _PROBE_ROWS if layout.ragged else options.query_tile)
            span = None if layout.ragged else probe.LONG_SPAN  # only torch attention pads a row's span
            # A stored trace names no representatives, so then all layers run.
            with only_layers(self._model, set(prepared.trace.representatives or range(self.info.layers))):
                probe.check_invariance(
                    self._forward, self.scratch, row_tile=tile, vocab_size=config.vocab_size, span=span
                )
        self._stored_curve = warm.cost_curve
        self._cost_curve: timing.Curve = ()

    def take_images(self, images: NativeImages, support: ImageSupport) -> None:
        """Let sessions refer to these images."""
        self._images = images
        self.info = replace(self.info, images=support)

    def _plan_cache(self, options: TorchOptions, context: int | None) -> KvPlan:
        on_host = self._device.type != "cuda"
        threads = torch.get_num_threads() if on_host else 1
        demand = KvDemand(context, options.requires_context, options.kv_tokens, threads)
        plan = plan_cache(self.kv_costs, demand, options.kv_budget, self._available_bytes(), on_host=on_host)
        return replace(plan, states=options.states) if plan.states and options.states else plan

    def _available_bytes(self) -> int:
        if self._device.type != "cuda":
            return available_bytes()
        torch.cuda.empty_cache()  # blocks freed while loading would count as used
        return torch.cuda.mem_get_info(self._device)[0]

    def _projection(self, projector: Projector) -> Projection:
        self._taps.require(projector.layers, "projectors")
        projector.require_inputs(self.info.hidden_size)

        def make_linear(weight: Tensor, bias: Tensor | None) -> Linear:
            return self.prepared.linears.make(Matrix((weight,)), bias)

        return Projection(projector, make_linear, self._store.pages, self._backend.rms_norm)

    @property
    def kv_bytes(self) -> int:
        """Size of the KV cache when full, windows and context features included."""
        return self._store.nbytes

    @property
    def state_bytes(self) -> int:
        """Size of the recurrent states, their logs and their checkpoints when all are in use."""
        return 0 if self._store.states is None else self._store.states.nbytes

    @property
    def num_used_kv_tokens(self) -> int:
        return self._table.held_tokens

    def reserve(self, session_id: str, max_len: int) -> bool:
        """Raises InvalidRequest beyond the model's context length, since waiting would not help."""
        if max_len > self.info.context_length:
            raise context_exceeded(max_len, self.info.context_length)
        return self._store.reserve(session_id, max_len)

    def admit(self, request: KvRequest) -> int | None:
        """Raises InvalidRequest as ``reserve`` does."""
        if request.max_len > self.info.context_length:
            raise context_exceeded(request.max_len, self.info.context_length)
        num_cached = self._store.admit(request, make_salt(self._prefix_class, request.cache_scope, page=PAGE))
        if request.images and num_cached is not None:
            assert self._images is not None, request.session_id
            placed = [PlacedImage(span.start, self._images[span.digest]) for span in request.images]
            self._session_images[request.session_id] = placed
        return num_cached

    @torch.inference_mode()
    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        return max_len <= self.info.context_length and self._store.fork(parent_id, fork_id, length, max_len)

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        self._table.publish(session_id, tokens, length)

    def free(self, session_id: str, *, keep: bool = True, finished: bool = True) -> None:
        del finished  # finished and preempted sessions are freed alike
        self._session_images.pop(session_id, None)
        self._table.free(session_id, keep=keep)

    def check_integrity(self) -> None:
        """Assert that all KV pages are accounted for. Call it only when idle."""
        self._table.check_integrity()

    def locate_features(self, session_id: str, projector: str, start: int, end: int) -> FeatureRows:
        assert projector in self._feature_widths, projector
        missing = self._table.lacks(session_id, projector, start, end)
        return FeatureRows(projector, self._table.slots(session_id, start, end), missing)

    @torch.inference_mode()
    def read_features(self, rows: Sequence[FeatureRows]) -> list[bytes]:
        return [_row_bytes(self._store.features[part.projector], part.slots) for part in rows]

    def step(self, plan: StepPlan) -> StepResult:
        """Also raises what ``Taps.require`` does if the plan asks for hidden states."""
        started = time.perf_counter()
        if plan.hidden_spec is not None:
            self._taps.require(plan.hidden_spec.layers, "layers")
        logits, hidden = self._run(plan, self._table, self._store)
        until_rejection = plan.verifies and self._device.type == "cpu"  # a GPU would be waited for at each position
        result = draw(plan, logits, self._backend.sampler, self._suppressed, until_rejection=until_rejection)
        return replace(result, duration_s=time.perf_counter() - started, hidden=hidden)

    def draft_stepper(self, max_rows: int) -> DraftStepper | None:
        fused = self.prepared.fused_model
        if fused is None or self._projections or self._table.checkpointed is not None:
            return None
        return fused.draft_stepper(self._table, self._store, max_rows)

    def prediction_step(self, parts: PredictionInput, max_rows: int) -> PredictionStep | None:
        fused = self.prepared.fused_model
        if not isinstance(fused, FusedPredictionLayer):
            return None
        return fused.prediction_step(parts, self._table, self._store, max_rows)

    def draft_loop(self) -> DraftLoop | None:
        if self._device.type == "cpu":
            return None
        return DeviceDraftLoop(
            lambda plan, tokens: self._run_model(plan, self._table, self._store, tokens)[0],
            LoopSampler(self.info.vocab_size, self._device),
        )

    def forward(self, plan: StepPlan, scratch: probe.Scratch | None = None) -> Tensor:
        """Run a plan without sampling, on ``scratch`` if given. Returns [R, V] for its slices' ``logit_rows``."""
        if scratch is None:
            return self._forward(plan, self._table, self._store)
        return self._forward(plan, scratch.table, scratch.store)

    def sample(self, logits: Tensor, rows: Sequence[Row]) -> Tensor:
        """Sample with the same implementation as ``step``."""
        return sample(logits, rows, self._backend.sampler)

    def scratch(self, tokens: int, sessions: int = 2) -> probe.Scratch:
        """Create a separate KV cache for checks and measurements."""
        context = self.info.context_length
        return probe.Scratch(tokens, self.prepared.shapes, context=context, sessions=sessions, **self._store_options)

    def check(self) -> None:
        self._synthetic_step(1)()

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        """The first call measures it, or checks the one that an earlier start stored."""
        if not self._cost_curve:
            tile = max(_PROBE_ROWS, self._layout.row_tile)
            # Kernels compute rows in blocks, so one row past a full block can cost as much as the whole next one.
            row_counts = (1, tile // 2, tile // 2 + 1, tile, 2 * tile, 4 * tile, 8 * tile)
            self._cost_curve = timing.measure(
                self._synthetic_step,
                row_counts,
                time.perf_counter,
                cpu_clock=time.thread_time if self._device.type == "cpu" else None,
                budget_s=0 if timing.is_quick() else timing.BUDGET_S,
                stored=self._stored_curve,
                required_rows=2 * _PROBE_ROWS,
            )
        return self._cost_curve

    def _synthetic_step(self, num_rows: int) -> Callable[[], Tensor]:
        scratch = self.scratch(probe.cost_tokens(num_rows), probe.cost_sessions(num_rows))
        plan = probe.cost_plan(scratch, num_rows, self.info.vocab_size)
        rows = [Row(probe.GREEDY, 0)] * num_rows
        return lambda: self.sample(self.forward(plan, scratch), rows)

    def _forward(self, plan: StepPlan, table: BlockTable, store: KVStore) -> Tensor:
        return self._run(plan, table, store)[0]

    def _run(self, plan: StepPlan, table: BlockTable, store: KVStore) -> _Forward:
        fused = self.prepared.fused_model
        if fused is None:  # torch runs large operations, so it needs the threads itself
            return self._run_model(plan, table, store)
        return fused.hold_threads(partial(self._run_model, plan, table, store))

    @torch.inference_mode()
    def _run_model(self, plan: StepPlan, table: BlockTable, store: KVStore, tokens: Tensor | None = None) -> _Forward:
        """``tokens``, int64 [rows] on the device, replace the tokens of the plan."""
        table.begin(plan)
        store.zero_new_pages((piece.session_id, piece.start, piece.end) for piece in plan.slices)
        batch = self._layout.lay_out(plan, table)
        if tokens is not None:
            batch.input_ids[0, : len(tokens)] = tokens
        image_rows = None
        if self._images is not None and self._session_images:
            positions, image_rows = add_images(batch, plan, self._session_images, self._images)
            batch = replace(batch, positions=positions)
        hidden: tuple[HiddenStates | None, ...] = ()
        attention = self._backend.attention(batch, store)
        if store.states is not None:
            attention = with_recurrence(attention, batch, store.states)
        with use_attention(attention):
            if plan.hidden_spec is None and not self._feature_layers:
                logits = self._logits(batch, image_rows)
            else:
                layers = self._feature_layers.union(plan.hidden_spec.layers if plan.hidden_spec else ())
                with self._taps.recording(layers) as recorder:
                    logits = self._logits(batch, image_rows, recorder)
                self._store_features(recorder, batch, store)
                hidden = recorder.split(plan.hidden_spec, plan.slices) if plan.hidden_spec else ()
        table.commit(plan)
        return _Forward(logits, hidden)

    def _store_features(self, recorder: StateRecorder, batch: Batch, store: KVStore) -> None:
        for projection in self._projections:
            features = projection(recorder.concatenate(projection.projector.layers))
            store.features[projection.projector.fingerprint].index_copy_(0, batch.slots, features[: len(batch.slots)])

    def _logits(self, batch: Batch, image_rows: ImageRows | None, recorder: StateRecorder | None = None) -> Tensor:
        fused = self.prepared.fused_model
        if fused is not None:
            states = fused.hidden_states(batch.input_ids, batch.positions, image_rows)
            if recorder is not None:
                recorder.record_last(states)
            if batch.num_logits:
                return fused.logits(states, batch.logit_rows)[: batch.num_logits]
        else:
            inputs = {"input_ids": batch.input_ids, "position_ids": batch.positions, "use_cache": False}
            if image_rows is not None:
                embedded = self._model.get_input_embeddings()(inputs.pop("input_ids"))
                inputs["inputs_embeds"] = image_rows.replace_in(embedded)
            if batch.num_logits:
                logits: Tensor = self._model(**inputs, logits_to_keep=batch.logit_rows).logits[0, : batch.num_logits]
                return logits
            self._model.get_decoder()(**inputs)  # a prefill chunk needs no LM head
        return torch.empty(0, self.info.vocab_size, dtype=self._dtype, device=self._device)


def _rope_facts(config: Any, context: int | None) -> dict[str, str]:
    boundary = longrope_boundary(config)
    return {} if boundary is None or context is None else {"longrope": "long" if context > boundary else "short"}


def _row_bytes(features: Tensor, slots: Sequence[int]) -> bytes:
    rows = features.index_select(0, torch.tensor(slots, device=features.device)).cpu()
    return rows.view(torch.uint8).numpy().tobytes()


def _eos_token_ids(model: Any) -> tuple[int, ...]:
    """Return the EOS tokens that are within the model's vocabulary."""
    eos = model.generation_config.eos_token_id
    tokens = eos if isinstance(eos, list) else [] if eos is None else [eos]
    return tuple(token for token in tokens if 0 <= token < model.config.get_text_config().vocab_size)
