"""The EAGLE-3 network (Li et al., arXiv 2503.01840, section 3), with the module layout of ``speculators``.

The hidden states of a few target layers are projected to one context feature per position. Row i takes the feature of
position i and token i + 1, and predicts token i + 2. Its output then replaces the feature of the next position, which
the target has not computed yet, so drafting can continue for any number of steps.

With a single layer, a row's keys and values depend only on its own inputs. Context rows other than the newest therefore
need no attention or MLP.
"""

import torch
from torch import Tensor, nn

from paceline.drafters.hidden.eagle.config import QWEN3, EagleConfig
from paceline.drafters.hidden.layers import Attend, CosSin, DrafterAttention, DrafterMLP, DrafterRMSNorm, rope_cos_sin
from paceline.drafters.hidden.vocabulary import DraftVocabulary


class EagleLayer(nn.Module):
    """A decoder layer whose attention input concatenates a token embedding and a hidden state."""

    def __init__(self, config: EagleConfig) -> None:
        super().__init__()
        self.norm_before_residual = config.norm_before_residual
        self.self_attn = DrafterAttention(config, 2 * config.hidden_size)
        if config.model_type != QWEN3:  # Llama has no query or key norm
            self.self_attn.add_module("q_norm", nn.Identity())
            self.self_attn.add_module("k_norm", nn.Identity())
        self.mlp = DrafterMLP(config)
        self.input_layernorm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.hidden_norm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)

    def keys_values(self, embeddings: Tensor, hidden: Tensor, rope: CosSin) -> tuple[Tensor, Tensor]:
        return self.self_attn.keys_values(self._attention_input(embeddings, self.hidden_norm(hidden)), rope)

    def forward(self, embeddings: Tensor, hidden: Tensor, rope: CosSin, attend: Attend) -> Tensor:
        normed = self.hidden_norm(hidden)
        inputs = self._attention_input(embeddings, normed)
        keys, values = self.self_attn.keys_values(inputs, rope)
        attended = attend(0, self.self_attn.queries(inputs, rope), keys, values).flatten(1)
        hidden = (normed if self.norm_before_residual else hidden) + self.self_attn.o_proj(attended)
        out: Tensor = hidden + self.mlp(self.post_attention_layernorm(hidden))
        return out

    def _attention_input(self, embeddings: Tensor, normed: Tensor) -> Tensor:
        return torch.cat((self.input_layernorm(embeddings), normed), dim=-1)


class FrozenEmbedding(nn.Module):
    weight: Tensor

    def __init__(self, weight: Tensor, *, persistent: bool) -> None:
        super().__init__()
        self.register_buffer("weight", weight, persistent=persistent)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.weight[tokens]


class EagleDrafter(nn.Module):
    """``embedding`` [V, H] is the target's and is not saved, unless ``own_embedding`` is set."""

    target_ids: Tensor  # the draft vocabulary, on the weights' device

    def __init__(
        self, config: EagleConfig, vocabulary: DraftVocabulary, embedding: Tensor, *, own_embedding: bool = False
    ) -> None:
        super().__init__()
        assert vocabulary.size == config.draft_vocab_size, (vocabulary.size, config.draft_vocab_size)
        assert embedding.shape == (config.vocab_size, config.hidden_size), embedding.shape
        self.config = config
        self.vocabulary = vocabulary
        size = config.hidden_size
        eps = config.rms_norm_eps
        num_inputs = len(config.target_layer_ids)
        self.embed_tokens = FrozenEmbedding(embedding, persistent=own_embedding)
        self.input_norm = DrafterRMSNorm(num_inputs * size, eps) if config.norm_before_fc else None
        self.fc_norm = nn.ModuleList(DrafterRMSNorm(size, eps) for _ in range(num_inputs)) if config.fc_norm else None
        self.fc = nn.Linear(num_inputs * size, size, bias=False)
        self.layers = nn.ModuleList([EagleLayer(config)])
        self.norm = DrafterRMSNorm(size, eps)
        self.lm_head = nn.Linear(size, config.draft_vocab_size, bias=False)
        self.register_buffer("target_ids", vocabulary.target_ids, persistent=False)

    @property
    def dtype(self) -> torch.dtype:
        return self.norm.weight.dtype

    def project(self, states: Tensor) -> Tensor:
        """Turn the target's concatenated hidden states [N, L * H] into context features [N, H]."""
        if self.input_norm is not None:
            states = self.input_norm(states)
        if self.fc_norm is not None:
            parts = states.chunk(len(self.fc_norm), dim=-1)
            states = torch.cat([norm(part) for norm, part in zip(self.fc_norm, parts, strict=True)], dim=-1)
        out: Tensor = self.fc(states)
        return out

    def keys_values(self, tokens: Tensor, hidden: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]:
        """Compute only the keys and values of ``forward``, each [N, kv heads, d]."""
        layer = self.layers[0]
        assert isinstance(layer, EagleLayer), layer
        return layer.keys_values(self.embed_tokens(tokens), hidden, self._rope(positions))

    def forward(self, tokens: Tensor, hidden: Tensor, positions: Tensor, attend: Attend) -> Tensor:
        """Return [N, H], which is both the input of ``compute_logits`` and the next step's ``hidden``.

        Args:
            tokens: [N], the target id of the token after each position.
            hidden: [N, H], context features or the previous step's output.
            positions: [N], absolute.
        """
        out: Tensor = self.layers[0](self.embed_tokens(tokens), hidden, self._rope(positions), attend)
        return self.norm(out) if self.config.norm_output else out

    def compute_logits(self, hidden: Tensor) -> Tensor:
        """[..., H] -> [..., Vd]."""
        out: Tensor = self.lm_head(self.head_input(hidden))
        return out

    def head_input(self, hidden: Tensor) -> Tensor:
        out: Tensor = hidden if self.config.norm_output else self.norm(hidden)
        return out

    def _rope(self, positions: Tensor) -> CosSin:
        config = self.config
        return rope_cos_sin(positions, config.head_dim, config.rope_theta, self.dtype, config.rope_scaling)
