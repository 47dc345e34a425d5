"""A block drafter's whole pass as one native call: layers, heads and sampling.

The pass reads few weights, so running its heads and sampler as torch operations would double its time.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch

from paceline.drafters.hidden.layers import frequencies
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.speaking import Run
from paceline.engine.backends.cpu.draft_step import DraftBuffers
from paceline.engine.backends.cpu.native import BlockHeadsArguments, DecoderArguments, Kernels, ModelArguments
from paceline.engine.interface import DraftSequence
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.layers.linear import NativeLinear

MAX_BLOCKS = 64  # of one pass


class FusedPass:
    """Drafts as ``Speaker`` does. The caller keeps the network and the packed weights alive."""

    def __init__(
        self,
        network: HiddenDrafter,
        kernels: Kernels,
        table: BlockTable,
        decoders: ctypes.Array[DecoderArguments],
        *,
        head: NativeLinear,
        markov: NativeLinear | None,
    ) -> None:
        config = network.config
        self._kernels, self._table = kernels, table
        self._masks = [config.mask_token_id] * (config.block_size - 1)
        self._buffers = DraftBuffers(list(decoders), head.out_features, kernels.dtype, MAX_BLOCKS * config.block_size)
        self._tensors: list[torch.Tensor] = []
        self._model = ModelArguments(
            decoders=ctypes.addressof(decoders),
            layers=len(decoders),
            embedding=self._address(network.embed_tokens.to(kernels.dtype)),
            norm=self._address(network.norm.weight),
            eps=network.norm.eps,
            head=head.arguments(),
            vocab=head.out_features,
            frequencies=self._address(frequencies(config.head_dim, config.rope_theta, torch.device("cpu"))),
            scaling=1.0,
        )
        self._heads = BlockHeadsArguments(
            config.draft_tokens, self._address(network.target_ids.long()), config.vocab_size
        )
        if network.markov_head is not None and markov is not None:
            self._heads.markov_embedding = self._address(network.markov_head.markov_w1.weight)
            self._heads.markov, self._heads.rank = markov.arguments(), config.markov_rank
        if network.confidence_head is not None:
            linear = network.confidence_head.proj
            unused = torch.zeros(config.hidden_size + config.markov_rank - linear.in_features)
            self._heads.confidence = self._address(torch.cat((linear.weight[0].float(), unused, linear.bias.float())))

    def supports(self, run: Run) -> bool:
        """Logit processors and rejection sampling need the general sampler."""
        return run.shaping is None and not run.session.sampling.rejects and run.previous < self._heads.target_vocab

    def draft(self, runs: Sequence[Run]) -> list[tuple[float, ...]]:
        """Fill the runs' drafts, and return their confidences. Raises FloatingPointError on non-finite logits."""
        buffers = self._buffers

        def run_blocks() -> None:
            buffers.fill([self._block(run) for run in runs], self._table, blocks=True)
            self._kernels.draft_block(ctypes.addressof(self._model), ctypes.addressof(self._heads), buffers.address)

        self._kernels.team.hold(run_blocks)  # the other threads wake up while the buffers are filled
        confidences = []
        for index, run in enumerate(runs):
            column = slice(index, self._heads.steps * len(runs), len(runs))
            for token in buffers.sampled[column]:
                if token < 0:
                    raise FloatingPointError("the logits are not finite")
                if run.wants:
                    run.take(token)
            confidences.append(tuple(buffers.confidences[column]) if self._heads.confidence else ())
        return confidences

    def _block(self, run: Run) -> DraftSequence:
        session, tokens = run.session, [run.previous, *self._masks]
        return DraftSequence(
            session.session_id, session.sampling, session.prompt_len, session.choice, run.base_len - 1, tokens
        )

    def _address(self, tensor: torch.Tensor) -> int:
        self._tensors.append(tensor.detach().contiguous())
        return self._tensors[-1].data_ptr()
