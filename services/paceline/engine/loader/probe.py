"""What is found out about a model by running it: the shape of its attention, and whether its bits hold still."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.store import KVStore, LayerShape
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.params import SamplingParams

CONTEXT_MIN = 16  # positions, so that a model can be tried out
CONTEXT_MAX = 2**31 - 1  # so that they can be counted everywhere
GREEDY = SamplingParams(temperature=0.0)
Forward = Callable[[StepPlan, BlockTable, KVStore], Tensor]

_COST_ROWS, _COST_HISTORY = 8, 120  # of a session in steps that are timed; together whole pages
_NOISE = 768  # positions of made-up histories that are all different; more than ``check_invariance`` has

_WHOLE, _WINDOW = "full_attention", "sliding_attention"  # layer types as transformers names them
_HANDLED = {"scaling", "sliding_window", "softcap"}
_HARMLESS = {  # what models pass along that changes nothing about causal attention without a cache or dropout
    "cache_position", "dropout", "is_causal", "layer_idx", "max_length_k", "max_length_q", "output_attentions",
    "output_hidden_states", "output_router_logits", "position_embeddings", "position_ids", "return_dict", "use_cache",
}  # fmt: skip


class ShapeProbe:
    """Stands in for attention during one forward pass over one sequence, and notes what each layer asks for.

    Raises Unsupported naming the argument a model needs and the engine does not have.
    """

    def __init__(self) -> None:
        self._shapes: dict[int, LayerShape] = {}
        self.options: dict[int, dict[str, Any]] = {}  # by layer, of those attention heeds

    def attend(
        self, layer: int, module: nn.Module, query: Tensor, key: Tensor, value: Tensor, **options: Any
    ) -> Tensor:
        """See attention.AttentionBackend; plain causal attention, which knows neither windows nor caps."""
        extra = {name for name, option in options.items() if option is not None} - _HANDLED - _HARMLESS
        if extra:
            raise Unsupported("model", got=f"attention with {', '.join(sorted(extra))}", hint="use another model")
        if options.get("is_causal") is False or getattr(module, "is_causal", True) is False:
            raise Unsupported("model", got="attention that is not causal", hint="use a causal language model")
        if layer in self._shapes:
            raise Unsupported("model", got=f"layer {layer} attending twice", hint="use another model")
        if key.shape[3] % 2:
            # Tiles of queries would not all start on a cache line, see linear.
            raise Unsupported("model", got=f"an odd head dimension, {key.shape[3]}", hint="use another model")
        self._shapes[layer] = LayerShape(key.shape[1], key.shape[3], value.shape[3])
        self.options[layer] = {name: options.get(name) for name in _HANDLED}
        attended = functional.scaled_dot_product_attention(
            query.float(), key.float(), value.float(), is_causal=True, scale=options.get("scaling"), enable_gqa=True
        )
        return attended.transpose(1, 2).to(query.dtype)

    def shapes(self, config: Any) -> list[LayerShape]:
        """The shape of every layer. Raises Unsupported if some layer never called the attention function, or asked for
        another window than its type has, which a mask would tell: the engine goes by what it is asked for."""
        layers = config.num_hidden_layers
        if sorted(self._shapes) != list(range(layers)):
            raise Unsupported(
                "model",
                got=f"{len(self._shapes)} of {layers} layers using transformers' attention interface",
                hint="use a model of which every layer is causal self-attention",
            )
        for layer, kind in enumerate(getattr(config, "layer_types", None) or ()):
            if (kind == _WINDOW) != (self.options[layer]["sliding_window"] is not None):
                raise Unsupported("model.layer_types", got=f"layer {layer}: a window kept to by masks alone")
        return [self._shapes[layer] for layer in range(layers)]


def require_served(config: Any) -> None:
    """Refuse, by its configuration, a model that would be computed otherwise than transformers does.

    Among them rotary embeddings that rescale with the longest position of a batch: neighbours would change bits.
    """
    rope = getattr(config, "rope_parameters", None) or {}
    for entry in (rope, *(value for value in rope.values() if isinstance(value, dict))):
        if entry.get("rope_type") in {"dynamic", "longrope"}:
            raise Unsupported(
                "model.rope_type", got=entry["rope_type"], hint="use a model whose rotary embedding is fixed"
            )
    if getattr(config, "is_causal", True) is False:
        raise Unsupported("model.is_causal", got=False, hint="use a causal language model")
    strange = set(getattr(config, "layer_types", None) or ()) - {_WHOLE, _WINDOW}
    if strange:
        raise Unsupported("model.layer_types", got=", ".join(sorted(strange)), hint=f"only {_WHOLE} and {_WINDOW} run")
    context = getattr(config, "max_position_embeddings", None)
    if context is not None and not CONTEXT_MIN <= context <= CONTEXT_MAX:
        expected = f"at least {CONTEXT_MIN}, at most {CONTEXT_MAX}"
        raise InvalidRequest("model.max_position_embeddings", expected=expected, got=context)


class Scratch:
    """A small KV store of its own, with made-up histories, to run steps on that no session will notice."""

    def __init__(
        self,
        tokens: int,
        shapes: list[LayerShape],
        *,
        context: int,
        dtype: torch.dtype,
        device: torch.device,
        widths: Mapping[str, int] | None = None,
        masked: bool,
    ) -> None:
        """Args: context: positions the model has for a session; the others as of KVStore."""
        self.context = context
        self.table = BlockTable(tokens)
        self.store = KVStore(shapes, self.table, dtype=dtype, device=device, widths=widths, masked=masked)
        pages, many = self.store.pages, _NOISE // PAGE
        noise = pages[:many]
        noise.copy_(torch.randn(noise.shape, generator=torch.Generator().manual_seed(1)))  # the same on any device
        for start in range(many, len(pages), many):  # noise costs more than the steps run on it
            pages[start : start + many] = noise[: len(pages) - start]

    def holds(self, session_id: str) -> bool:
        """Whether a session has been made."""
        return session_id in self.table

    def session(self, session_id: str, history: int, room: int) -> int:
        """A session that may grow by ``room`` and holds ``history`` positions of noise, or as many as the model's
        context leaves; returns how many."""
        history = min(history, self.context - room)
        assert self.table.reserve(session_id, history + room) is not None
        self.table.holding(session_id).length = history
        return history


def _plan(*slices: Slice) -> StepPlan:
    return StepPlan(0, slices)


def _slice(session_id: str, start: int, tokens: tuple[int, ...]) -> Slice:
    return Slice(session_id, start, tokens, samples=len(tokens), sampling=GREEDY, prompt_len=1)


def check_invariance(forward: Forward, scratch: Scratch, *, row_tile: int, vocab_size: int) -> None:
    """Run the same tokens as one chunk, and in pieces among neighbours; their logits must have the same bits.

    A few steps, at every load: the kernels underneath are not ours and their versions change.
    Raises Unsupported if the bits differ.
    """
    rows = min(row_tile + 4, scratch.context)
    tokens = tuple((7 + 31 * i) % vocab_size for i in range(rows))
    neighbour = tuple((11 + 17 * i) % vocab_size for i in range(5))
    history = scratch.session("probe", 300, rows)
    before = scratch.session("neighbour", 40, 5)
    whole = forward(_plan(_slice("probe", history, tokens)), scratch.table, scratch.store)

    def pieces() -> Iterator[Tensor]:
        beside, cut = _slice("neighbour", before, neighbour), rows - 3
        yield forward(_plan(beside, _slice("probe", history, tokens[:cut])), scratch.table, scratch.store)[5:]
        yield forward(_plan(_slice("probe", history + cut, tokens[cut:-1]), beside), scratch.table, scratch.store)[:2]
        yield forward(_plan(_slice("probe", history + rows - 1, tokens[-1:])), scratch.table, scratch.store)

    if not torch.equal(whole, torch.cat(list(pieces()))):
        raise Unsupported(
            "model",
            got="logits whose bits depend on the batch",
            hint="the kernels here cannot keep deterministic mode; try another row_tile or dtype",
        )


def cost_tokens(rows: int) -> int:
    """Positions a scratch must have for ``cost_plan``, of that many rows or fewer."""
    return -(-rows // _COST_ROWS) * (_COST_HISTORY + _COST_ROWS)


def cost_plan(scratch: Scratch, rows: int) -> StepPlan:
    """A step of ``rows`` rows, all sampled, spread over sessions that already hold some positions. Steps of different
    row counts have them in common."""
    slices, history = [], min(_COST_HISTORY, scratch.context - _COST_ROWS)
    for number, first in enumerate(range(0, rows, _COST_ROWS)):
        session_id = f"cost {number}"
        if not scratch.holds(session_id):
            scratch.session(session_id, history, _COST_ROWS)
        slices.append(_slice(session_id, history, (1,) * min(_COST_ROWS, rows - first)))
    return StepPlan(0, tuple(slices))
