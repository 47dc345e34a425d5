"""Runs a block drafter on the kernels of an engine backend."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures
from paceline.drafters.hidden.fused_pass import MAX_BLOCKS, FusedPass
from paceline.drafters.hidden.layers import DrafterLayer, frequencies
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.torch_backend import BlockBackend
from paceline.engine.backends.interface import BlockLayerWeights, BlockWeights, DrafterKernels, KernelBackend, Span


def kernels_for(network: HiddenDrafter, backend: KernelBackend) -> DrafterKernels | None:
    config = network.config
    query_width = config.num_attention_heads * config.head_dim
    widths = (config.hidden_size, config.intermediate_size, query_width, config.markov_rank)
    return backend.drafter_kernels(widths, config.head_dim)


class NativeBackend(BlockBackend):
    """The kernels hold the contexts.

    Args:
        tokens: the context capacity for all sessions together.
        int8: quantise the weights, which halves the memory traffic of a pass.
    """

    def __init__(self, network: HiddenDrafter, kernels: DrafterKernels, tokens: int, *, int8: bool = False) -> None:
        super().__init__(network, tokens)
        self._weights = _block_weights(network)
        self._model = kernels.block_model(self._weights, self._table, max_blocks=MAX_BLOCKS, int8=int8)
        self.fused = FusedPass(self._model, self._weights)

    def append(self, chunks: Sequence[ContextFeatures]) -> None:
        spans = [Span(chunk.session_id, chunk.start, len(chunk.features)) for chunk in chunks]
        features = torch.cat([chunk.features for chunk in chunks]) if len(chunks) > 1 else chunks[0].features
        self._model.append(spans, features.to(self.dtype).contiguous())

    def block(self, requests: Sequence[BlockRequest]) -> Tensor:
        spans = [Span(request.session_id, request.position, self._weights.block_size) for request in requests]
        return self._model.hidden_states(spans, [request.anchor for request in requests])

    def base(self, rows: Tensor) -> Tensor:
        logits: Tensor = self._model.head(rows)
        return logits

    def biased(self, logits: Tensor, previous: Tensor) -> Tensor:
        markov, head = self._weights.markov, self._model.markov_head
        return logits if markov is None or head is None else head.forward_add(markov[0][previous], logits)


def _block_weights(network: HiddenDrafter) -> BlockWeights:
    config, markov = network.config, network.markov_head
    confidence = None
    if network.confidence_head is not None:
        linear = network.confidence_head.proj
        unused = torch.zeros(config.hidden_size + config.markov_rank - linear.in_features, device=linear.weight.device)
        confidence = torch.cat((linear.weight[0].float(), unused, linear.bias.float()))
    return BlockWeights(
        layers=[_layer_weights(layer) for layer in network.layers if isinstance(layer, DrafterLayer)],
        embedding=network.embed_tokens,
        norm=network.norm.weight,
        head=network.lm_head,
        target_ids=network.target_ids,
        markov=None if markov is None else (markov.markov_w1.weight, markov.markov_w2.weight),
        confidence=confidence,
        frequencies=frequencies(config.head_dim, config.rope_theta, network.target_ids.device),
        eps=config.rms_norm_eps,
        mask_token_id=config.mask_token_id,
        block_size=config.block_size,
        draft_tokens=config.draft_tokens,
    )


def _layer_weights(layer: DrafterLayer) -> BlockLayerWeights:
    attention, mlp = layer.self_attn, layer.mlp
    return BlockLayerWeights(
        input_norm=layer.input_layernorm.weight,
        qkv=(attention.q_proj.weight, attention.k_proj.weight, attention.v_proj.weight),
        query_norm=attention.q_norm.weight,
        key_norm=attention.k_norm.weight,
        output=attention.o_proj.weight,
        mlp_norm=layer.post_attention_layernorm.weight,
        gate_up=(mlp.gate_proj.weight, mlp.up_proj.weight),
        down=mlp.down_proj.weight,
    )
