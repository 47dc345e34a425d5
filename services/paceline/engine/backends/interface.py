"""The operations that a compute backend provides to engines and hidden-state drafters.

Shapes use N for the number of rows (tokens) in a step, H for the hidden size and V for the vocabulary size.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from torch import Tensor, nn

from paceline.common.types.errors import InvalidRequest
from paceline.engine.batch import Batch, ImageRows, Layout
from paceline.engine.interface import DraftSequence, DraftStepper
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.activations import Activation
from paceline.engine.layers.attention import AttentionBackend
from paceline.engine.layers.linear import Linear, LinearOptions, Linears
from paceline.engine.layers.matrix import Weight
from paceline.engine.probe import ModelTrace
from paceline.engine.sampling.sampler import FastSampler

AUTO = "auto"  # the default of engine.numerics
MATMUL_ENV = "PACELINE_MATMUL"


def torch_matmuls_requested() -> bool:
    """Whether torch multiplies unquantised weights."""
    value = os.environ.get(MATMUL_ENV) or "native"
    if value not in {"native", "torch"}:
        raise InvalidRequest(MATMUL_ENV, expected="native or torch", got=value)
    return value == "torch"


@dataclass(frozen=True, slots=True)
class FallbackReason:
    why: str
    hint: str

    def __str__(self) -> str:
        return " ".join(f"{self.why}; {self.hint}".split())


class KernelBackend(Protocol):
    """The kernels for one device and dtype."""

    name: str  # for logs, with the kernel variant if there is one
    fallback: FallbackReason | None  # why it does not use the best variant for this device
    max_head_dim: float
    ragged: bool  # attention reads only a row's own KV, so it takes ``Batch.ragged`` and reused pages need no zeroing
    kv_layout: str  # names the element order within a KV page; part of the key of stored prefixes
    sampler: FastSampler | None  # None uses the torch implementation in ``sampling``

    def linears(self, model: Any, options: LinearOptions, /) -> Linears:
        """Choose the linear layer implementations for a model."""

    def attention(self, batch: Batch, store: KVStore) -> AttentionBackend:
        """Create the attention of one step."""

    def rms_norm(self, rows: Tensor, weight: Tensor, eps: float) -> Tensor:
        """Apply Llama's RMSNorm to contiguous rows [N, width]."""

    def gate(self, gate_up: Tensor, activation: Activation) -> Tensor:
        """Compute activation(gate) · up from their concatenation, contiguous [N, 2 * width]."""

    def fuse_layers(self, model: Any, trace: ModelTrace, linears: Linears, layout: Layout) -> int:
        """Replace decoder layers by fused ones where possible, and return how many were replaced."""

    def fuse_model(self, model: Any, trace: ModelTrace, layout: Layout) -> FusedModel | None:
        """Fuse the whole forward pass if possible. Called after the remaining linear layers have been replaced."""

    def drafter_kernels(self, widths: Iterable[int], head_dim: int = 0) -> DrafterKernels | None:
        """Return kernels for a hidden-state drafter with these matrix dimensions, or None to run it in torch."""

    def numerics_facts(self, layout: Layout) -> dict[str, str]:
        """Return the backend's part of the numerics class. Changing it invalidates stored prefixes."""

    def report(self) -> dict[str, Any]:
        """Measure the kernels for ``paceline doctor``. This may take seconds."""


class FusedModel(Protocol):
    """A forward pass that bypasses the model's own code, and uses torch only for the embedding lookup."""

    portable: bool  # results are bitwise identical on other processors

    def rotary_fingerprint(self) -> str:
        """Hash the rotary frequencies, which torch computed and which may therefore differ between machines."""

    def hold_threads[T](self, work: Callable[[], T], /) -> T:
        """Run ``work`` with the compute threads kept awake between its kernel calls."""

    def hidden_states(self, tokens: Tensor, positions: Tensor, images: ImageRows | None = None) -> Tensor:
        """Map tokens, int64 [1, N], and their rotary positions to the hidden states after the final norm, [1, N, H]."""

    def logits(self, states: Tensor, rows: Tensor) -> Tensor:
        """Apply the LM head to the given rows (int64 [R]) of ``states``, giving [R, V]."""

    def draft_stepper(self, table: BlockTable, store: KVStore, max_rows: int) -> DraftStepper | None:
        """Create a fused draft step over a KV cache, if the model allows one."""


@dataclass(frozen=True, slots=True)
class PredictionInput:
    """What an MTP head has in place of an embedding: projection(norm(embedding), norm(hidden state))."""

    embedding: Weight
    norms: Sequence[nn.Module]
    projection: nn.Module


PredictionStep = Callable[[Sequence[DraftSequence], Tensor], Tensor]
"""Computes and caches the pending tokens with their hidden states [N, H]. Returns each sequence's last output."""


@runtime_checkable
class FusedPredictionLayer(Protocol):
    """An optional part of ``FusedModel``."""

    def prediction_step(
        self, parts: PredictionInput, table: BlockTable, store: KVStore, max_rows: int
    ) -> PredictionStep:
        """Create a fused step for a model that is the layer of an MTP head."""


@dataclass(frozen=True, slots=True)
class BlockLayerWeights:
    """One layer of a block drafter: a Llama layer with an RMSNorm on every query and key head."""

    input_norm: Tensor
    qkv: tuple[Tensor, Tensor, Tensor]
    query_norm: Tensor
    key_norm: Tensor
    output: Tensor
    mlp_norm: Tensor
    gate_up: tuple[Tensor, Tensor]
    down: Tensor


@dataclass(frozen=True, slots=True)
class BlockWeights:
    """A block drafter as plain tensors. A block is an anchor token followed by mask tokens."""

    layers: Sequence[BlockLayerWeights]
    embedding: Tensor  # [target vocabulary, H]
    norm: Tensor
    head: Tensor  # [draft vocabulary, H]
    target_ids: Tensor  # the target's id of each token in the draft vocabulary
    markov: tuple[Tensor, Tensor] | None  # [target vocabulary, rank] and [draft vocabulary, rank]
    confidence: Tensor | None  # float32 [H + rank + 1]: the weights, then the bias
    frequencies: Tensor  # float32 [head_dim / 2]
    eps: float
    mask_token_id: int
    block_size: int
    draft_tokens: int  # the last rows of a block, which predict tokens


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive positions of one session."""

    session_id: str
    start: int
    count: int


class BlockModel(Protocol):
    """A block drafter with its own KV cache. A block is written after its context, which later overwrites it."""

    head: Linear
    markov_head: Linear | None

    def append(self, spans: Sequence[Span], features: Tensor) -> None:
        """Write the keys and values of context features [N, H] to the KV cache."""

    def hidden_states(self, spans: Sequence[Span], anchors: list[int]) -> Tensor:
        """Run one block per span, and return the normed rows that predict tokens, [draft_tokens, blocks, H]."""

    def draft(self, blocks: Iterable[DraftSequence]) -> tuple[Sequence[int], Sequence[float]]:
        """Run layers, heads and sampling in one call.

        Returns tokens and confidences at index ``step * number of blocks + block``, valid until the next call. A token
        is negative if its logits were not finite.
        """


class DrafterKernels(Protocol):
    def linear(self, weight: Tensor, bias: Tensor | None) -> Linear:
        """Create a linear layer that accepts any number of rows."""

    def block_model(self, weights: BlockWeights, table: BlockTable, *, max_blocks: int, int8: bool) -> BlockModel:
        """Pack a block drafter. ``max_blocks`` bounds one call of ``BlockModel.draft``."""
