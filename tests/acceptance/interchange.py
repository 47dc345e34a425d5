"""Checks that vLLM's `speculators` package computes the same logits from our exported drafters as we do.

By default this uses small random DSpark, DFlash and EAGLE-3 drafters for a random target, so --quick changes nothing.
--drafter and --model select a trained drafter instead. `make bench NAME=interchange` installs `speculators` and
runs this in it.

The bar: in float32, no output differs by more than 1e-3 of the largest magnitude.
"""

import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from paceline.cache.targets import Sample
from paceline.drafters.hidden import convert
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader import names, resolver
from paceline.training.blocks import SampleBlocks, forward
from paceline.training.samples import anchor_positions
from torch import Tensor

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance import interchange_eagle
from tests.acceptance.interchange_reference import load_reference, outputs_match
from tests.unit.drafters.hidden_kit import CONFIG, VOCAB, dflash, small_drafter, write_target

SEQ_LEN = 60
PROMPT_LEN = 20


def _random_drafter(config: HiddenConfig, target: resolver.LocalModel) -> HiddenDrafter:
    """Return a drafter with random weights and the target's embedding and LM head."""
    weights = TargetWeights(target.folder)
    template = small_drafter(config)
    drafter = HiddenDrafter(config, template.vocabulary, weights.embedding().float(), weights.head().float())
    drafter.load_state_dict(template.state_dict())
    return drafter.eval()


@torch.no_grad()
def _compare(name: str, drafter: HiddenDrafter | EagleDrafter, target: resolver.LocalModel, folder: Path) -> bool:
    if isinstance(drafter, EagleDrafter):
        return interchange_eagle.compare(name, drafter, target, folder)
    convert.export(drafter, folder, form=convert.SPECULATORS, verifier=str(target.folder), dtype=torch.float32)
    sample, blocks = _random_input(drafter.config)
    ours = _our_outputs(drafter, blocks)
    reference = _reference_outputs(drafter.config, folder, sample, blocks)
    matches = [outputs_match(f"{name}: {key}", output, reference[key]) for key, output in ours.items()]
    return all(matches)


def _random_input(config: HiddenConfig) -> tuple[Sample, SampleBlocks]:
    """Return a sample with every anchor that ``speculators`` can use: those at least a block before the end."""
    loss_mask = np.zeros(SEQ_LEN, np.uint8)
    loss_mask[PROMPT_LEN:] = 1
    width = config.hidden_size * len(config.target_layer_ids)
    states = torch.randn(SEQ_LEN, width, generator=torch.Generator().manual_seed(0))
    tokens = np.random.default_rng(0).integers(0, config.vocab_size, SEQ_LEN).astype(np.int32)
    unused = np.zeros((SEQ_LEN, 1), np.uint16)
    sample = Sample(0, tokens, np.ones(SEQ_LEN, np.uint8), loss_mask, unused, unused)
    positions = torch.from_numpy(anchor_positions(sample, None, None))
    positions = positions[(positions >= PROMPT_LEN) & (positions < SEQ_LEN - config.block_size)]
    ids = torch.from_numpy(tokens.astype(np.int64))
    block_positions = positions[:, None] + torch.arange(config.draft_tokens)
    blocks = SampleBlocks(
        states=states,
        anchors=ids[positions],
        positions=positions,
        previous=ids[block_positions],
        labels=ids[block_positions + 1],
        loss_mask=torch.ones_like(block_positions, dtype=torch.bool),
        top_ids=torch.zeros(0),
        top_probs=torch.zeros(0),
    )
    return sample, blocks


def _our_outputs(drafter: HiddenDrafter, blocks: SampleBlocks) -> dict[str, Tensor]:
    context = blocks.states[: int(blocks.positions[-1])]
    hidden = forward(drafter, [replace(blocks, states=context)]).flatten(0, 1)
    previous = blocks.previous.flatten()
    outputs = {"logits": drafter.add_markov_bias(drafter.compute_logits(hidden), previous)}
    confidence = drafter.confidence(hidden, previous)
    return outputs if confidence is None else outputs | {"confidence": confidence}


def _reference_outputs(config: HiddenConfig, folder: Path, sample: Sample, blocks: SampleBlocks) -> dict[str, Tensor]:
    model = load_reference(folder)
    num_anchors = len(blocks.positions)
    ids = torch.from_numpy(sample.input_ids.astype(np.int64))
    hidden, logits, _, _, indices = model._backbone_forward(  # the first stage of its forward pass
        blocks.states[None],
        ids[None],
        torch.from_numpy(sample.loss_mask.astype(np.int64))[None],
        torch.zeros(1, SEQ_LEN, config.hidden_size),
        torch.zeros(1, SEQ_LEN, dtype=torch.long),
        max_anchors=num_anchors,
    )
    hidden = hidden.view(num_anchors, config.block_size, -1)[:, config.first_row :]
    logits = logits.view(num_anchors, config.block_size, -1)[:, config.first_row :]
    if config.drafter != "dspark":
        return {"logits": logits.flatten(0, 1)}
    previous = ids[indices].view(num_anchors, config.block_size)
    embeddings = model.markov_head.prev_embeddings(previous)
    bias = model.markov_head.block_bias(prev_token_ids=previous, hidden_states=hidden, prev_emb=embeddings)
    confidence = model.confidence_head(torch.cat((hidden, embeddings), dim=-1))
    return {"logits": (logits + bias).flatten(0, 1), "confidence": confidence.flatten()}


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--drafter", type=Path, help="folder of a trained drafter to compare")
    options.add_argument("--model", default=names.DEMO, help="target model of --drafter (default: %(default)s)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as scratch:
        drafters: dict[str, HiddenDrafter | EagleDrafter]
        if arguments.drafter:
            target = resolver.resolve(arguments.model)
            drafters = {"trained": convert.load_for_export(arguments.drafter, target)}
        else:
            target = resolver.LocalModel(write_target(Path(scratch) / "target"), "tiny")
            full_vocabulary = replace(CONFIG, draft_vocab_size=VOCAB)
            configs = {"dspark": CONFIG, "dspark, full vocabulary": full_vocabulary, "dflash": dflash()}
            drafters = {name: _random_drafter(config, target) for name, config in configs.items()}
            drafters |= interchange_eagle.random_drafters(target)
        num_matching = sum(_compare(name, drafter, target, Path(scratch) / "out") for name, drafter in drafters.items())
        bar = f"speculators computes the same outputs: {num_matching} of {len(drafters)} drafters"
        met = stats.bars({bar: num_matching == len(drafters)})
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
