"""The sizes of what a model's layers cache. It does not import torch, so that the CLI can plan with it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.engine.kv_cache.sizes import MAX_DRAFTS

STRIP = 32  # the kernels store a head's matrix in strips of this many columns
_LINE_FLOATS = 16
_FLOAT_BYTES = 4


@dataclass(frozen=True, slots=True)
class LayerShape:
    """The KV shape of one layer. Its repr is hashed into the keys of stored prefixes, so do not rename anything."""

    kv_heads: int
    key_dim: int
    value_dim: int

    @property
    def width(self) -> int:
        """Key and value elements per token."""
        return self.kv_heads * (self.key_dim + self.value_dim)


NO_KV = LayerShape(0, 0, 0)  # of a recurrent layer, or one that uses another's keys and values


@dataclass(frozen=True, slots=True)
class RecurrentShape:
    """The sizes of one recurrent layer. Its repr is hashed into the keys of stored prefixes, so do not rename anything.

    The layer begins with a causal convolution of each channel. With heads, the channels are the queries, keys and
    values of a Gated DeltaNet. Without, the layer is LFM2's gated convolution.
    """

    channels: int
    taps: int
    key_heads: int = 0
    value_heads: int = 0
    key_dim: int = 0
    value_dim: int = 0

    @property
    def outputs(self) -> int:
        return self.value_heads * self.value_dim or self.channels

    @property
    def logged_inputs(self) -> int:
        """The leading inputs, on which the state depends."""
        return self.channels + 2 * self.value_heads if self.value_heads else 3 * self.channels

    @property
    def inputs(self) -> int:
        """Per row. With heads: channels, update strengths, decays, output gates. Without: two gates, then channels."""
        return self.logged_inputs + self.value_heads * self.value_dim

    @property
    def matrix_floats(self) -> int:
        return self.value_heads * self.key_dim * -(-self.value_dim // STRIP) * STRIP

    @property
    def state_floats(self) -> int:
        """The heads' matrices, then the convolution's last inputs, padded to whole cache lines."""
        return -(-(self.matrix_floats + (self.taps - 1) * self.channels) // _LINE_FLOATS) * _LINE_FLOATS


@dataclass(frozen=True, slots=True)
class CacheShape:
    layers: tuple[LayerShape, ...]
    item_bytes: int
    windows: Mapping[int, int] = field(default_factory=dict)  # of the layers that read less than the context
    recurrent: tuple[RecurrentShape, ...] = ()

    @staticmethod
    def without_layers(token_bytes: int) -> CacheShape:
        """Describe a model of which only the bytes per token are known."""
        return CacheShape((LayerShape(1, token_bytes, 0),), item_bytes=1)

    @property
    def token_bytes(self) -> int:
        """The keys and values of one token in all layers."""
        return sum(layer.width for layer in self.layers) * self.item_bytes

    @property
    def state_bytes(self) -> int:
        return sum(shape.state_floats for shape in self.recurrent) * _FLOAT_BYTES

    @property
    def session_bytes(self) -> int:
        """A session's two recurrent states and their logs."""
        log_bytes = MAX_DRAFTS * sum(shape.logged_inputs for shape in self.recurrent) * self.item_bytes
        return 2 * (self.state_bytes + log_bytes)

    @property
    def windowed_layers(self) -> frozenset[int]:
        """The layers that can keep only their window."""
        if self.recurrent:  # a checkpoint is of one kind
            return frozenset()
        cached = [index for index, layer in enumerate(self.layers) if layer != NO_KV]
        windowed = [index for index in cached if index in self.windows]
        # Prefixes are found through their KV pages, so one layer must have them.
        return frozenset(windowed[1:] if windowed == cached else windowed)


def limiting_windows(windows: Mapping[int, int | None], context: int | None) -> dict[int, int]:
    """Keep the windows that are shorter than the model's own context. Phi's configurations name longer ones."""
    return {layer: window for layer, window in windows.items() if window and (not context or window < context)}
