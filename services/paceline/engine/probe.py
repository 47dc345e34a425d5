"""Load-time checks that run a model to learn its attention shapes and to test its batch invariance."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import astuple, dataclass, field
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, UnsupportedModel
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.shapes import NO_KV, CacheShape, LayerShape, RecurrentShape, limiting_windows
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.states import StateCapacity
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers import recurrent
from paceline.engine.layers.attention import use_attention
from paceline.engine.layers.experts import EXPERTS, ROUTERS
from paceline.engine.layers.linear import linear_weights
from paceline.engine.loader.checkpoint.model_types import RECURRENT_LAYER_TYPES
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.models.layer_sample import only_layers, representatives
from paceline.engine.models.taps import decoder_layers

TRACE_ROWS = 16
CONTEXT_MIN = TRACE_ROWS
CONTEXT_MAX = 2**31 - 1  # positions must fit 32-bit integers
GREEDY = SamplingParams(temperature=0.0)
Forward = Callable[[StepPlan, BlockTable, KVStore], Tensor]

_COST_ROWS = 8  # per session in a timed step
_COST_HISTORY = 120  # together with the rows, a whole index of pages
_NOISE_ELEMENTS = 1_000_003  # scratch noise repeats with this period, a prime, so that no two pages are equal
_SHORT_HISTORY = 300
_SPARE_TOKENS = 128  # for the neighbouring session and for partly filled pages
LONG_SPAN = 2048  # torch's CUDA reductions switch kernels, and so their order of summation, beyond this length

_FULL = "full_attention"  # transformers' layer types
_WINDOW = "sliding_attention"
_HANDLED = {"scaling", "sliding_window", "softcap"}
_SINKS = "s_aux"  # handled too, but a weight
_OPTION_NAMES = {"attention_mask": "an attention mask of its own"}
_IGNORED = {  # arguments that cannot affect causal attention without dropout or transformers' cache
    "cache_position", "dropout", "is_causal", "layer_idx", "max_length_k", "max_length_q", "output_attentions",
    "output_hidden_states", "output_router_logits", "position_embeddings", "position_ids", "return_dict", "use_cache",
}  # fmt: skip


class ShapeProbe:
    """Plain causal attention over one sequence that records each layer's shape and options.

    It ignores windows and soft caps. Raises Unsupported for attention that the engine does not implement.
    """

    def __init__(self) -> None:
        self._shapes: dict[int, LayerShape] = {}
        self.options: dict[int, dict[str, Any]] = {}  # by layer
        self.recurrent_shapes: list[RecurrentShape] = []

    def recur(self, layer: recurrent.RecurrentLayer, inputs: Tensor) -> Tensor:
        self.recurrent_shapes.append(layer.shape)
        state = inputs.new_zeros(layer.shape.state_floats, dtype=torch.float32)
        return torch.stack([layer.advance(state, row) for row in inputs])

    def attend(
        self, layer: int, module: nn.Module, query: Tensor, key: Tensor, value: Tensor, **options: Any
    ) -> Tensor:
        extra = {name for name, option in options.items() if option is not None} - {*_HANDLED, _SINKS, *_IGNORED}
        if extra:
            raise UnsupportedModel(
                " and ".join(_OPTION_NAMES.get(name, f"attention with {name}") for name in sorted(extra))
            )
        if options.get("is_causal") is False or getattr(module, "is_causal", True) is False:
            raise UnsupportedModel("attention that is not causal")
        own = getattr(module, "layer_idx", layer)
        if own in self._shapes:
            raise UnsupportedModel(f"attention twice in layer {own}")
        if key.shape[3] % 2:
            # Query tiles would not all start on a cache line, which changes the reduction order.
            raise UnsupportedModel(f"an odd head dimension, {key.shape[3]}")
        self._shapes[own] = LayerShape(key.shape[1], key.shape[3], value.shape[3]) if own == layer else NO_KV
        self.options[own] = {name: options.get(name) for name in _HANDLED}
        attended = _plain_attention(query.float(), key.float(), value.float(), options)
        return attended.transpose(1, 2).to(query.dtype)

    def shapes(self, config: Any) -> list[LayerShape]:
        """Return every layer's shape.

        Raises Unsupported if a layer bypassed the attention function, or relies on a mask for its sliding window.
        """
        layers = config.num_hidden_layers
        layer_types = getattr(config, "layer_types", None) or ()
        for layer, kind in enumerate(layer_types):
            if kind in RECURRENT_LAYER_TYPES:
                self._shapes[layer] = NO_KV
                self.options[layer] = dict.fromkeys(_HANDLED)
        if sorted(self._shapes) != list(range(layers)):
            raise UnsupportedModel(f"{layers - len(self._shapes)} layers that bypass transformers' attention interface")
        for layer, kind in enumerate(layer_types):
            if (kind == _WINDOW) != (self.options[layer]["sliding_window"] is not None):
                raise UnsupportedModel(f"a sliding window that only a mask enforces, in layer {layer}")
        return [self._shapes[layer] for layer in range(layers)]


def _plain_attention(query: Tensor, key: Tensor, value: Tensor, options: dict[str, Any]) -> Tensor:
    attend = partial(functional.scaled_dot_product_attention, scale=options.get("scaling"), enable_gqa=True)
    if (sinks := options.get(_SINKS)) is None:
        return attend(query, key, value, is_causal=True)
    # A sink is one more position, whose key and value are zero.
    _, heads, rows, _ = query.shape
    mask = query.new_full((heads, rows, rows + 1), -torch.inf).triu(1)
    mask[..., -1] = sinks[:, None]
    key, value = (functional.pad(part, (0, 0, 0, 1)) for part in (key, value))
    return attend(query, key, value, attn_mask=mask[None])


@dataclass(frozen=True, slots=True)
class LayerTrace:
    positions: Tensor  # int64 [1, N]
    inputs: Tensor
    position_embeddings: tuple[Tensor, Tensor]
    output: Tensor
    layer_input: Tensor | None = None  # Gemma 4's per-layer embedding
    shared_kv: tuple[Tensor, Tensor] | None = None  # those of the layer's type that Gemma 4 shares


@dataclass(frozen=True, slots=True)
class ModelTrace:
    """A record of one forward pass of the unmodified model, against which fused layers are checked."""

    shapes: list[LayerShape]
    attention_options: dict[int, dict[str, Any]]
    layers: dict[int, LayerTrace]  # omits layers that are not called as Llama's are
    verdicts: dict[str, bool] = field(default_factory=dict)
    recurrent_shapes: Sequence[RecurrentShape] = ()  # in the order of their layers
    representatives: Sequence[int] = ()  # by layer; one that is not its own was run with stand-ins for its matrices

    def verify(self, name: str, check: Callable[[], bool]) -> bool:
        """Run a check, unless its verdict is known."""
        if name not in self.verdicts:
            self.verdicts[name] = check()
        return self.verdicts[name]

    def cache_shape(self, item_bytes: int, context: int | None) -> CacheShape:
        windows = {layer: options["sliding_window"] for layer, options in self.attention_options.items()}
        return CacheShape(
            tuple(self.shapes), item_bytes, limiting_windows(windows, context), tuple(self.recurrent_shapes)
        )

    def to_json(self) -> dict[str, Any]:
        """Omits the recorded tensors, which only checks without a verdict need."""
        layers = [(astuple(shape), self.attention_options[index]) for index, shape in enumerate(self.shapes)]
        return {"layers": layers, "verdicts": self.verdicts, "recurrent": list(map(astuple, self.recurrent_shapes))}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Self:
        shapes, options = zip(*data["layers"], strict=True)
        recurrent_shapes = [RecurrentShape(*shape) for shape in data["recurrent"]]
        return cls(
            [LayerShape(*shape) for shape in shapes], dict(enumerate(options)), {}, data["verdicts"], recurrent_shapes
        )


def trace_inputs(config: Any, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return tokens and positions, int64 [1, TRACE_ROWS]. The positions spread over the whole context."""
    context = getattr(config, "max_position_embeddings", None) or TRACE_ROWS
    rows = torch.arange(TRACE_ROWS, device=device)[None]
    return (7 + 31 * rows) % config.vocab_size, rows * (context - 1) // (TRACE_ROWS - 1)


def trace_model(model: Any, device: torch.device) -> ModelTrace:
    """Run ``trace_inputs``, with the real matrices of only one layer of each kind."""
    config = model.config.get_text_config()
    tokens, positions = trace_inputs(config, device)
    sample = representatives(model)
    layers: dict[int, LayerTrace] = {}

    def record(index: int, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
        inputs = args[0] if args else kwargs.get("hidden_states")
        embeddings = kwargs.get("position_embeddings")
        if isinstance(inputs, Tensor) and isinstance(output, Tensor) and isinstance(embeddings, tuple):
            layer_input = args[1] if hasattr(layer, "per_layer_input_gate") else None
            shared = kwargs["shared_kv_states"].get(config.layer_types[index]) if "shared_kv_states" in kwargs else None
            layers[index] = LayerTrace(positions, inputs.clone(), embeddings, output.clone(), layer_input, shared)

    probe = ShapeProbe()
    with ExitStack() as hooks, as_invalid_request(type(model).__name__), use_attention(probe):
        for index, layer in enumerate(decoder_layers(model)):
            hooks.enter_context(layer.register_forward_hook(partial(record, index), with_kwargs=True))
        hooks.enter_context(only_layers(model, sample))
        model.get_decoder()(input_ids=tokens, position_ids=positions, use_cache=False)
    return ModelTrace(
        probe.shapes(config), probe.options, layers, recurrent_shapes=probe.recurrent_shapes, representatives=sample
    )


def check_config(config: Any) -> None:
    """Refuse configurations that the engine would compute differently from transformers.

    This includes dynamic RoPE, which rescales with the longest sequence in the batch. For LongRoPE, see ``context``.
    """
    rope = getattr(config, "rope_parameters", None) or {}
    for entry in (rope, *(value for value in rope.values() if isinstance(value, dict))):
        if entry.get("rope_type") == "dynamic" or (entry is not rope and entry.get("rope_type") == "longrope"):
            raise UnsupportedModel(f"{entry['rope_type']} RoPE, whose frequencies depend on the batch")
    if getattr(config, "is_causal", True) is False:
        raise UnsupportedModel("attention that is not causal")
    unknown = set(getattr(config, "layer_types", None) or ()) - {_FULL, _WINDOW}
    if getattr(config, "model_type", "") in recurrent.MODEL_TYPES:
        unknown -= RECURRENT_LAYER_TYPES
        if _FULL not in config.layer_types:
            raise UnsupportedModel("recurrent layers without any attention layer")
    if unknown:
        raise UnsupportedModel(_describe_layers(config, unknown))
    context = getattr(config, "max_position_embeddings", None)
    if context is not None and not CONTEXT_MIN <= context <= CONTEXT_MAX:
        expected = f"at least {CONTEXT_MIN}, at most {CONTEXT_MAX}"
        raise InvalidRequest("model.max_position_embeddings", expected=expected, got=context)


def _describe_layers(config: Any, layer_types: set[str]) -> str:
    if any(name.startswith("mamba_") for name in config.to_dict()):
        return "Mamba2 layers"
    return f"layers of the type {', '.join(sorted(layer_types))}"


def _describe_module(kind: str) -> str:
    if "Expert" in kind or "Router" in kind:
        return "its own kind of mixture of experts"
    return "Mamba layers" if "Mamba" in kind else "a weight matrix outside linear layers"


def require_linear_weights(model: nn.Module) -> None:
    """Raise Unsupported if a weight matrix is used outside a linear layer or a known mixture of experts.

    That would not be batch-invariant.
    """
    for path, module in model.named_modules():
        kind = type(module).__name__
        if isinstance(module, nn.Embedding) or linear_weights(module) is not None or kind in EXPERTS | ROUTERS:
            continue
        for name, parameter in module.named_parameters(recurse=False):
            if parameter.dim() > 1:
                raise UnsupportedModel(f"{_describe_module(kind)} ({kind} at {path}, with the weights {name})")


class Scratch:
    """A small separate KV cache filled with noise, for steps that must not affect real sessions.

    ``sessions`` limits their number only if they need recurrent states.
    """

    def __init__(
        self, tokens: int, shapes: list[LayerShape], *, context: int, sessions: int = 2, **store_options: Any
    ) -> None:
        self.context = context  # the model's context length
        states = StateCapacity(sessions, checkpoints=0) if store_options.get("recurrent") else None
        self.table = BlockTable(-(-tokens // PAGE) * PAGE, states=states)
        self.store = KVStore(shapes, self.table, **store_options)
        noise, *repeats = torch.split(self.store.pages.view(-1), _NOISE_ELEMENTS)
        noise.copy_(torch.randn(noise.shape, generator=torch.Generator().manual_seed(1)))  # the same on any device
        for part in repeats:  # generating more would cost more than the steps
            part.copy_(noise[: len(part)])

    def prefill_plan(self, tokens: tuple[int, ...]) -> StepPlan:
        """Add a session without history, and plan a step that returns the logits of all ``tokens``."""
        self.add_session("prefill", 0, len(tokens))
        return _plan(_slice("prefill", 0, tokens))

    def add_session(self, session_id: str, history: int, new_tokens: int) -> int:
        """Add a session with space for ``new_tokens``. Returns its history, shortened to fit the model's context."""
        history = min(history, self.context - new_tokens)
        assert self.table.reserve(session_id, history + new_tokens) is not None
        self.table.session_pages(session_id).length = history
        if self.table.states is not None:
            self.table.states.skip_to(session_id, history)
        return history


def _plan(*slices: Slice) -> StepPlan:
    return StepPlan(0, slices)


def _slice(session_id: str, start: int, tokens: tuple[int, ...]) -> Slice:
    return Slice(session_id, start, tokens, samples=len(tokens), sampling=GREEDY, prompt_len=1)


def check_invariance(
    forward: Forward, make_scratch: Callable[[int], Scratch], *, row_tile: int, vocab_size: int, span: int | None = None
) -> None:
    """Raise Unsupported unless the same tokens give identical logits as one chunk and in pieces beside others.

    This runs on every machine, because the kernels of torch and its libraries differ by processor and version.

    Args:
        make_scratch: creates a KV cache with the given capacity.
        span: the first piece ends at this length, and the chunk beyond it, if the model's context allows that.
    """
    history = _SHORT_HISTORY if span is None else max(0, span - row_tile - 1)
    scratch = make_scratch(history + row_tile + _SPARE_TOKENS)
    rows = min(row_tile + 4, scratch.context)
    tokens = tuple((7 + 31 * i) % vocab_size for i in range(rows))
    neighbour = tuple((11 + 17 * i) % vocab_size for i in range(5))
    history = scratch.add_session("probe", history, rows)
    before = scratch.add_session("neighbour", 40, 5)
    whole = forward(_plan(_slice("probe", history, tokens)), scratch.table, scratch.store)

    def pieces() -> Iterator[Tensor]:
        beside = _slice("neighbour", before, neighbour)
        cut = rows - 3
        yield forward(_plan(beside, _slice("probe", history, tokens[:cut])), scratch.table, scratch.store)[5:]
        yield forward(_plan(_slice("probe", history + cut, tokens[cut:-1]), beside), scratch.table, scratch.store)[:2]
        yield forward(_plan(_slice("probe", history + rows - 1, tokens[-1:])), scratch.table, scratch.store)

    if not torch.equal(whole, torch.cat(list(pieces()))):
        require_usable(whole)  # NaN differs even from itself
        problem = "its logits depend on the batch, because these kernels are not batch-invariant"
        raise Unsupported("model", problem=problem, hint="try another row_tile or dtype")


def require_usable(logits: Tensor) -> None:
    """Raise InvalidRequest if logits are constant or not finite."""
    std = float(logits.float().std())
    if not 0 < std < math.inf:  # also true for NaN
        expected = "weights that give finite, varying logits"
        raise InvalidRequest("model", expected=expected, got=Described(f"a standard deviation of {std}"))


def cost_sessions(rows: int) -> int:
    return -(-rows // _COST_ROWS)


def cost_tokens(rows: int) -> int:
    """Return the scratch capacity that ``cost_plan`` needs for up to ``rows`` rows."""
    return cost_sessions(rows) * (_COST_HISTORY + _COST_ROWS)


def cost_plan(scratch: Scratch, rows: int, vocab_size: int) -> StepPlan:
    """Plan a step of ``rows`` sampled rows over sessions with some history. Plans reuse the same sessions."""
    slices = []
    history = min(_COST_HISTORY, scratch.context - _COST_ROWS)
    for index, first in enumerate(range(0, rows, _COST_ROWS)):
        session_id = f"cost {index}"
        if session_id not in scratch.table:
            scratch.add_session(session_id, history, _COST_ROWS)
        # Distinct tokens, because equal ones would all choose the same experts.
        tokens = tuple((7 + 31 * row) % vocab_size for row in range(first, min(first + _COST_ROWS, rows)))
        slices.append(_slice(session_id, history, tokens))
    return StepPlan(0, tuple(slices))
