"""Block drafters on the CPU kernels, with all layers of a pass in one native call."""

import ctypes
from array import array
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.attention import bind_kv, layer_arguments
from paceline.engine.backends.cpu.draft_step import DraftBuffers
from paceline.engine.backends.cpu.fused import decoder_arguments, workspace_width
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.interface import BlockWeights, Span
from paceline.engine.batch import RAGGED_PAGES
from paceline.engine.interface import DraftSequence
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.linear import Linear
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8

_CONTEXT_TILE = 8  # context rows of a session that one thread writes
_MAX_SERIAL_ROWS = 12  # one thread writes this many context rows before a second has woken up


class NativeBlockModel:
    """Implements ``BlockModel``."""

    def __init__(
        self, kernels: native.Kernels, weights: BlockWeights, table: BlockTable, *, max_blocks: int, int8: bool
    ) -> None:
        self._kernels = kernels
        self._weights = weights
        self._table = table
        self._int8 = int8
        self._keep_alive: list[Tensor | NativeLinear] = []  # the argument structs point into these
        self._build_layers()
        head = self._pack(weights.head.to(kernels.dtype))
        embedding = weights.embedding.to(kernels.dtype)
        self.head: Linear = head
        self.markov_head: Linear | None = None
        self._mask_rows = embedding[weights.mask_token_id].expand(weights.block_size, -1)
        self._buffers = DraftBuffers(
            list(self._decoders), head.out_features, kernels.dtype, max_blocks * weights.block_size
        )
        self._model = native.ModelArguments(
            decoders=ctypes.addressof(self._decoders),
            layers=len(self._decoders),
            embedding=self._address(embedding),
            embedding_scale=1.0,
            norm=self._norm(weights.norm),
            head=head.arguments,
            vocab=head.out_features,
            frequencies=self._address(weights.frequencies),
            scalings=self._address(torch.ones(1, dtype=torch.float64)),
            num_rotary_tables=1,
            num_frequencies=len(weights.frequencies),
        )
        self._heads = native.BlockHeadsArguments(
            weights.draft_tokens, self._address(weights.target_ids.long()), len(embedding)
        )
        if weights.markov is not None:
            self.markov_head = markov_head = self._pack(weights.markov[1])
            self._heads.markov_embedding = self._address(weights.markov[0])
            self._heads.markov = markov_head.arguments
            self._heads.rank = markov_head.in_features
        if weights.confidence is not None:
            self._heads.confidence = self._address(weights.confidence)

    def _build_layers(self) -> None:
        layers = self._weights.layers
        head_dim = len(layers[0].query_norm)
        num_heads, num_kv_heads, _ = (len(weight) // head_dim for weight in layers[0].qkv)
        shape = LayerShape(num_kv_heads, head_dim, head_dim)
        self._store = KVStore(
            [shape] * len(layers),
            self._table,
            dtype=self._kernels.dtype,
            device=torch.device("cpu"),
            zero_on_reuse=False,
        )
        self._decoders = (native.DecoderArguments * len(layers))()
        self._context_layers = (native.InjectedArguments * len(layers))()
        for index, layer in enumerate(layers):
            attention = layer_arguments(shape, num_heads, {})
            attention.query_norm = self._norm(layer.query_norm)
            attention.key_norm = self._norm(layer.key_norm)
            attention.non_causal = 1  # rows attend to their whole block
            bind_kv(attention, self._store, index)
            matrices = (torch.cat(layer.qkv), layer.output, torch.cat(layer.gate_up), layer.down)
            self._decoders[index] = decoder_arguments(
                attention,
                [self._pack(matrix) for matrix in matrices],
                self._norm(layer.input_norm),
                self._norm(layer.mlp_norm),
            )
            kv_proj = self._pack(torch.cat(layer.qkv[1:]))
            self._context_layers[index] = native.InjectedArguments(attention, kv_proj.arguments)
        self._kv_width = 2 * num_kv_heads * head_dim
        self._workspace_width = workspace_width(self._decoders[0])

    def append(self, spans: Sequence[Span], features: Tensor) -> None:
        step, cos, sin = self._lay_out(spans, _CONTEXT_TILE, _MAX_SERIAL_ROWS)
        workspace = features.new_empty(len(features), self._kv_width)
        self._kernels.inject(
            ctypes.addressof(self._context_layers),
            len(self._context_layers),
            step.address,
            features.data_ptr(),
            cos.data_ptr(),
            sin.data_ptr(),
            workspace.data_ptr(),
            *features.shape,
        )

    def hidden_states(self, spans: Sequence[Span], anchors: list[int]) -> Tensor:
        weights, size = self._weights, self._weights.block_size
        step, cos, sin = self._lay_out(spans, size)
        rows = self._mask_rows.repeat(len(spans), 1)
        rows[::size] = weights.embedding[anchors].to(rows.dtype)
        workspace = rows.new_empty(len(rows), self._workspace_width)
        self._kernels.layers(
            ctypes.addressof(self._decoders),
            len(self._decoders),
            step.address,
            rows.data_ptr(),
            cos.data_ptr(),
            sin.data_ptr(),
            workspace.data_ptr(),
            len(rows),
        )
        predicting = rows.view(len(spans), size, -1)[:, size - weights.draft_tokens :].transpose(0, 1).contiguous()
        return self._kernels.norm(predicting.flatten(0, 1), weights.norm, weights.eps).view_as(predicting)

    def draft(self, blocks: Iterable[DraftSequence]) -> tuple[Sequence[int], Sequence[float]]:
        buffers = self._buffers

        def run() -> None:
            buffers.fill(list(blocks), self._table, blocks=True)
            self._kernels.draft_block(ctypes.addressof(self._model), ctypes.addressof(self._heads), buffers.address)

        self._kernels.team.hold(run)  # the other threads wake up while the buffers are filled
        return buffers.sampled, buffers.confidences

    def _lay_out(self, spans: Sequence[Span], tile: int, max_serial_rows: int = 0) -> tuple[_Step, Tensor, Tensor]:
        """Return the query tiles and page tables of the spans, and their rotary cosines and sines."""
        positions: list[int] = []
        tiles: list[int] = []
        pages: list[int] = []
        for span in spans:
            end = span.start + span.count
            own_pages = self._table.session_pages(span.session_id).pages[: -(-end // PAGE)]
            assert len(own_pages) * PAGE >= end, (span, len(own_pages))
            for offset in range(0, span.count, tile):
                tiles += len(positions) + offset, min(tile, span.count - offset), span.start + offset, len(pages)
            positions += range(span.start, end)
            pages += own_pages + [0] * (-len(own_pages) % RAGGED_PAGES)
        threads = torch.get_num_threads() if len(positions) > max_serial_rows else 1
        cos, sin = self._kernels.rotary(torch.tensor(positions), self._weights.frequencies, 1.0)
        return _Step(tiles, pages, threads), cos, sin

    def _pack(self, weight: Tensor) -> NativeLinear:
        int8 = self._int8 and weight.shape[1] % 4 == 0
        linear = NativeLinear(weight, None, kernels=self._kernels, quantise_to=PER_OUTPUT_INT8 if int8 else None)
        self._keep_alive.append(linear)
        return linear

    def _norm(self, weight: Tensor) -> native.NormArguments:
        return native.NormArguments(self._address(weight), self._weights.eps)

    def _address(self, tensor: Tensor) -> int:
        tensor = tensor.detach().contiguous()
        self._keep_alive.append(tensor)
        return tensor.data_ptr()


class _Step:
    """``StepArguments`` and the arrays they point to."""

    def __init__(self, tiles: list[int], pages: list[int], threads: int) -> None:
        self._tiles = array("q", tiles)
        self._pages = array("q", pages)
        self._arguments = native.StepArguments(
            self._tiles.buffer_info()[0], self._pages.buffer_info()[0], len(tiles) // 4, threads
        )
        self.address = ctypes.addressof(self._arguments)
