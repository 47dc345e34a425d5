"""Compares logits with llama.cpp's for tiny random models of recent families, in files that its own tools made.

Qwen's models have two value heads for each key head, and an MTP head. After several prefixes of one text, the
log probabilities of llama.cpp's likeliest tokens are compared with ours.

Bar: at the median prefix, their RMS difference is at most 0.02 of the logits' standard deviation in F16, and 0.1 in
Q4_K_M and MXFP4, where the two programs round activations differently. One misplaced tensor gives about 1. So does a
near-tie between two experts, which may happen after one prefix. In F16, both programs' MTP heads propose the same
three tokens.
"""

import asyncio
import re
import sys
import tempfile
from pathlib import Path
from statistics import median

import torch
import transformers
from paceline.drafters.hidden.mtp.config import has_head
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import resolver
from paceline.engine.loader.gguf.header import read_header
from paceline.engine.loader.gguf.tokenizer import gguf_tokenizer_files

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.programs import LLAMA_CPP
from bench.native_peers.llama_cpp.server import llama_server
from tests.models import gemma4_and_gpt_oss, hybrids
from tests.models.engine_tiny import random_tokens
from tests.models.test_mtp_head import STEPS, served_logits

FAMILIES = (*hybrids.FAMILIES, *gemma4_and_gpt_oss.FAMILIES)
BARS = {"F16": 0.02, "Q4_K_M": 0.1}
OUTLIER = 0.5
TOKENS = random_tokens(1, 200, 100_000)
PREFIXES = (1, 2, 5, 40, 130, 200)
TOP_TOKENS = 50
HEAD_TEXTS = 5
DRAFT_LOG = re.compile(r"draft candidate +0, pos +\d+: +(\d+)")


def save_family(family, folder):
    # The converter refuses a tokenizer that it does not know.
    vocabulary = "gemma-4" if family.startswith("gemma4") else "qwen35"
    metadata = read_header([LLAMA_CPP.source() / "models" / f"ggml-vocab-{vocabulary}.gguf"]).metadata
    files, vocab_size = gguf_tokenizer_files(metadata), len(metadata["tokenizer.ggml.tokens"])
    if family in gemma4_and_gpt_oss.FAMILIES:
        sizes = gemma4_and_gpt_oss.ALIGNED | {"vocab_size": vocab_size}
        if family.startswith("gpt_oss"):  # llama.cpp rounds YaRN's bounds even where the original does not
            sizes["rope_parameters"] = gemma4_and_gpt_oss.YARN | {"truncate": True}
        gemma4_and_gpt_oss.save_model(family, folder, sizes, files)
        return folder
    kinds = [*["linear_attention"] * 3, "full_attention"]  # older builds of llama.cpp assume this pattern
    sizes = hybrids.ALIGNED | {"vocab_size": vocab_size, "num_hidden_layers": len(kinds), "layer_types": kinds}
    model = hybrids.hybrid_model(family, sizes)
    return hybrids.save(model, folder, None if family == "lfm2" else hybrids.Head(model), files)


def our_proposal(folder, tokens):
    logits = served_logits(folder, tokens)
    return logits.argmax(-1).tolist()


async def same_proposals(file):
    """Return the share of texts after which both heads propose the same tokens. llama.cpp only logs its drafts."""
    folder, matches = resolver.resolve(file).folder, []
    with tempfile.NamedTemporaryFile("r", errors="replace") as log:
        drafting = ("--spec-type", "draft-mtp", "--spec-draft-n-max", str(STEPS), "--spec-draft-p-min", "0")
        async with llama_server(file, *drafting, "--verbose", "--log-file", log.name, threads=1) as server:
            for seed in range(HEAD_TEXTS):
                prompt = random_tokens(seed, 200, 100_000)
                anchor, *_ = (await server.complete(prompt, STEPS + 2, ignore_eos=True)).tokens
                ours = our_proposal(folder, (*prompt, anchor))  # meanwhile the log is flushed
                matches.append(ours == list(map(int, DRAFT_LOG.findall(log.read())[:STEPS])))
    return sum(matches) / len(matches)


async def relative_errors(file):
    """Return the error after each prefix."""
    engine = load_engine(EngineSpec(file, "float32", kv_tokens=256)).engine
    scratch = engine.scratch(len(TOKENS))
    logits = engine.forward(scratch.prefill_plan(TOKENS), scratch)
    errors = []
    async with llama_server(file, threads=1) as server:
        for length in PREFIXES:
            ours = logits[length - 1].log_softmax(0)
            theirs = await server.top_logprobs(TOKENS[:length], TOP_TOKENS)
            differences = [float(ours[token]) - logprob for token, logprob in theirs.items()]
            errors.append(rms(differences) / float(logits.std()))
    return errors


def rms(values):
    return float(torch.tensor(values).square().mean().sqrt())


def main():
    options = base_parser(__doc__)
    options.add_argument("--families", nargs="+", choices=FAMILIES, default=FAMILIES, help="(default: all)")
    transformers.logging.disable_progress_bar()
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as directory:
        print(f"llama.cpp: {LLAMA_CPP.origin()}")
        met = True
        for family in arguments.families:
            folder = save_family(family, Path(directory) / family)
            # Experts that are published in MXFP4 stay so, and cannot be quantised again.
            for gguf_type, bar in ({"F16": BARS["Q4_K_M"]} if family.endswith("mxfp4") else BARS).items():
                file = converted(str(folder), gguf_type)
                errors = asyncio.run(relative_errors(file))
                print(f"{family}, {gguf_type}, by prefix:", *(f"{error:.2g}" for error in errors))
                met &= stats.at_most(f"{family}, {gguf_type}, median relative error", median(errors), bar)
                outliers = sum(error > OUTLIER for error in errors)
                met &= stats.at_most(f"{family}, {gguf_type}: prefixes with an error over {OUTLIER}", outliers, 1)
                if has_head(resolver.resolve(file).folder) != has_head(folder):
                    print(f"{family}, {gguf_type}: the MTP head was lost")
                    met = False
                elif has_head(folder) and gguf_type == "F16":
                    share = asyncio.run(same_proposals(file))
                    met &= stats.at_least(f"{family}, share of equal proposals of three tokens", share, 1)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
