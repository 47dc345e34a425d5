"""The DSpark network (arXiv 2607.05147). DFlash is the same network without the Markov and confidence heads.

One projection turns the hidden states of a few target layers into a context feature per position, whose keys and values
are injected into every drafter layer. A block, made of the anchor (the last committed token) and mask tokens, attends
to them and to itself in one pass. The target's LM head, restricted to the draft vocabulary, computes the logits. The
Markov head adds a bias for the previous token, and the confidence head estimates the acceptance probability.
"""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.drafters.hidden.attention import ContextCache, attend_caches
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.layers import Attend, DrafterLayer, DrafterRMSNorm, rope_cos_sin
from paceline.drafters.hidden.vocabulary import DraftVocabulary


class MarkovHead(nn.Module):
    """A low-rank bigram bias: ``logits_k += W2 W1[x_(k-1)]``.

    W1 covers the target's vocabulary, because the anchor can be any token. W2 covers the draft vocabulary.
    """

    def __init__(self, config: HiddenConfig) -> None:
        super().__init__()
        self.markov_w1 = nn.Embedding(config.vocab_size, config.markov_rank)
        self.markov_w2 = nn.Linear(config.markov_rank, config.draft_vocab_size, bias=False)
        nn.init.normal_(self.markov_w1.weight, std=0.01)

    def forward(self, previous: Tensor) -> Tensor:
        out: Tensor = self.markov_w2(self.markov_w1(previous))
        return out


class ConfidenceHead(nn.Module):
    """Predicts the logit of a draft token's acceptance probability, given that the earlier ones were accepted."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.proj = nn.Linear(size, 1)

    def forward(self, features: Tensor) -> Tensor:
        out: Tensor = self.proj(features).squeeze(-1)
        return out


class HiddenDrafter(nn.Module):
    """``embedding`` and ``head`` [V, H] are the target's, and are neither trained nor saved.

    The embedding is shared, and the head's rows for the draft vocabulary are copied.
    """

    embed_tokens: Tensor
    lm_head: Tensor
    target_ids: Tensor  # the draft vocabulary, on the weights' device

    def __init__(self, config: HiddenConfig, vocabulary: DraftVocabulary, embedding: Tensor, head: Tensor) -> None:
        super().__init__()
        assert vocabulary.size == config.draft_vocab_size, (vocabulary.size, config.draft_vocab_size)
        assert embedding.shape == (config.vocab_size, config.hidden_size), embedding.shape
        self.config = config
        self.vocabulary = vocabulary
        self.fc = nn.Linear(len(config.target_layer_ids) * config.hidden_size, config.hidden_size, bias=False)
        self.hidden_norm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.layers = nn.ModuleList(DrafterLayer(config, index) for index in range(config.num_hidden_layers))
        self.norm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.markov_head = MarkovHead(config) if config.markov_rank else None
        width = config.hidden_size + (config.markov_rank if config.confidence_head_with_markov else 0)
        self.confidence_head = ConfidenceHead(width) if config.enable_confidence_head else None
        self.register_buffer("embed_tokens", embedding, persistent=False)
        self.register_buffer("lm_head", head[vocabulary.target_ids], persistent=False)
        self.register_buffer("target_ids", vocabulary.target_ids, persistent=False)

    @property
    def dtype(self) -> torch.dtype:
        return self.fc.weight.dtype

    def project(self, states: Tensor) -> Tensor:
        """Turn the target's concatenated hidden states [N, L * H] into context features [N, H]."""
        out: Tensor = self.hidden_norm(self.fc(states))
        return out

    def context_kv(self, features: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]:
        """Return keys and values, each [layers, N, kv heads, d], for context features [N, H] at absolute positions [N].

        Positions are independent of each other, so cached keys and values never change.
        """
        rope = rope_cos_sin(positions, self.config.head_dim, self.config.rope_theta, features.dtype)
        pairs = [
            layer.self_attn.keys_values(features, rope) for layer in self.layers if isinstance(layer, DrafterLayer)
        ]
        return torch.stack([keys for keys, _ in pairs]), torch.stack([values for _, values in pairs])

    def forward_cached(self, anchors: Tensor, positions: Tensor, caches: Sequence[ContextCache]) -> Tensor:
        """Run one block per session against that session's KV cache."""
        return self.forward(anchors, positions, attend_caches(caches, self.config.block_size))

    def forward(self, anchors: Tensor, positions: Tensor, attend: Attend) -> Tensor:
        """Run one block per anchor token [A] at positions [A]. Row k of the result [A, K, H] predicts draft token k."""
        size = self.config.block_size
        ids = torch.full((len(anchors), size), self.config.mask_token_id, dtype=torch.long, device=anchors.device)
        ids[:, 0] = anchors
        row_positions = positions[:, None] + torch.arange(size, device=positions.device)
        rope = rope_cos_sin(row_positions.flatten(), self.config.head_dim, self.config.rope_theta, self.dtype)
        hidden = functional.embedding(ids.flatten(), self.embed_tokens).to(self.dtype)
        for layer in self.layers:
            hidden = layer(hidden, rope, attend)
        out: Tensor = self.norm(hidden.view(len(anchors), size, -1)[:, self.config.first_row :])
        return out

    def compute_logits(self, hidden: Tensor) -> Tensor:
        """[..., H] -> [..., Vd], without the Markov bias."""
        return functional.linear(hidden, self.lm_head.to(hidden.dtype))

    def add_markov_bias(self, logits: Tensor, previous: Tensor) -> Tensor:
        """Bias logits [N, Vd] by the previous tokens [N], which are target ids."""
        return logits if self.markov_head is None else logits + self.markov_head(previous)

    def confidence(self, hidden: Tensor, previous: Tensor) -> Tensor | None:
        """Return acceptance logits [N] for rows [N, H] and previous tokens [N], or None without a confidence head."""
        if self.confidence_head is None:
            return None
        if self.config.confidence_head_with_markov:
            assert self.markov_head is not None, self.config
            hidden = torch.cat((hidden, self.markov_head.markov_w1(previous).to(hidden.dtype)), dim=-1)
        out: Tensor = self.confidence_head(hidden)
        return out

    def greedy(self, hidden: Tensor, anchors: Tensor) -> tuple[Tensor, Tensor | None]:
        """Decode the output of ``forward`` greedily into target ids [A, K] and any acceptance probabilities [A, K]."""
        logits = self.compute_logits(hidden)
        tokens = []
        confidences = []
        previous = anchors
        for step in range(hidden.shape[1]):
            confidence = self.confidence(hidden[:, step], previous)
            if confidence is not None:
                confidences.append(confidence.float().sigmoid())
            previous = self.target_ids[self.add_markov_bias(logits[:, step], previous).argmax(-1)]
            tokens.append(previous)
        return torch.stack(tokens, 1), torch.stack(confidences, 1) if confidences else None
