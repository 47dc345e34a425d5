"""Compares logits with llama.cpp's for tiny random models of recent families, in files that its own tools made.

Qwen's models have two value heads for each key head, and an MTP head. After several prefixes of one text, the
log probabilities of llama.cpp's likeliest tokens are compared with ours.

Bar: their RMS difference is at most 0.02 of the logits' standard deviation in F16, and 0.1 in Q4_K_M and MXFP4, where
the two programs round activations differently. One misplaced tensor gives about 1.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

import torch
import transformers
from paceline.drafters.hidden.mtp.config import has_head
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import resolver
from paceline.engine.loader.gguf_header import read_header
from paceline.engine.loader.gguf_tokenizer import gguf_tokenizer_files

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.programs import LLAMA_CPP
from bench.native_peers.llama_cpp.server import llama_server
from tests.congruence import gemma4_and_gpt_oss, hybrids
from tests.congruence.engine_tiny import random_tokens

FAMILIES = (*hybrids.FAMILIES, *gemma4_and_gpt_oss.FAMILIES)
BARS = {"F16": 0.02, "Q4_K_M": 0.1}
TOKENS = random_tokens(1, 200, 100_000)
PREFIXES = (1, 2, 5, 40, 130, 200)
TOP_TOKENS = 50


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


async def relative_error(file):
    engine = load_engine(EngineSpec(file, "float32", kv_tokens=256)).engine
    scratch = engine.scratch(len(TOKENS))
    logits = engine.forward(scratch.prefill_plan(TOKENS), scratch)
    differences = []
    async with llama_server(file, threads=1) as server:
        for length in PREFIXES:
            ours = logits[length - 1].log_softmax(0)
            theirs = await server.top_logprobs(TOKENS[:length], TOP_TOKENS)
            differences += [float(ours[token]) - logprob for token, logprob in theirs.items()]
    return float(torch.tensor(differences).square().mean().sqrt() / logits.std())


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
                met &= stats.at_most(f"{family}, {gguf_type}, relative error", asyncio.run(relative_error(file)), bar)
                if has_head(resolver.fetch(file)) != has_head(folder):
                    print(f"{family}, {gguf_type}: the MTP head was lost")
                    met = False
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
