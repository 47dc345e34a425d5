"""How far each quantisation moves the next-token distributions of bfloat16."""

import argparse
import gc
import inspect
import textwrap
from argparse import Namespace
from collections.abc import Iterator, Sequence
from pydoc_data.topics import topics

import torch
from paceline.common.config.common import WEIGHTS
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import resolver
from paceline.engine.torch_engine import TorchEngine
from paceline.text.codec import TOKENIZER_FILE
from tokenizers import Tokenizer
from torch import Tensor

from bench.lib import stats
from bench.lib.arguments import prompts
from bench.lib.machine import ROOT
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.speculation.pair import workload
from bench.speculation.pair.pairs import log_progress

GGUF_TYPES = ("Q8_0", "Q4_0", "Q4_K_M")
MAX_8_BIT_DIVERGENCE = 0.01
_PASSAGE_TOKENS = 512


def passages(arguments: Namespace) -> list[str]:
    """Technical prose, an article, a licence, two kinds of code, and the prompts of every kind."""
    requests = "\n\n".join(text for group in prompts(arguments.prompts).values() for text in group)
    article = workload.with_background(workload.WARM_UP, 800).system.partition("\n\n")[2]
    return [
        topics["execmodel"],
        topics["formatstrings"],
        article,
        " ".join((ROOT / "LICENSE").read_text(encoding="utf-8").split()),
        inspect.getsource(textwrap.TextWrapper._wrap_chunks),  # noqa: SLF001
        inspect.getsource(argparse.HelpFormatter),
        requests,
        requests[len(requests) // 2 :] + requests,
    ]


def logits_of(spec: EngineSpec, sequences: Sequence[Sequence[int]]) -> Iterator[Tensor]:
    engine = load_engine(spec).engine
    assert isinstance(engine, TorchEngine)
    for tokens in sequences:
        scratch = engine.scratch(len(tokens))
        yield engine.forward(scratch.prefill_plan(tuple(tokens)), scratch)


async def measure(arguments: Namespace) -> bool:
    tokenizer = Tokenizer.from_file(str(resolver.fetch(arguments.model) / TOKENIZER_FILE))
    length = _PASSAGE_TOKENS // (16 if arguments.quick else 1)
    sequences = [tokenizer.encode(text).ids[:length] for text in passages(arguments)]
    print(f"{sum(map(len, sequences))} tokens in {len(sequences)} passages; every model runs in Paceline's engine")
    specs = {name: EngineSpec(arguments.model, weights=name, kv_tokens=length) for name in WEIGHTS}
    specs |= {name: EngineSpec(converted(arguments.model, name), kv_tokens=length) for name in GGUF_TYPES}
    expected = list(logits_of(EngineSpec(arguments.model, kv_tokens=length), sequences))
    divergences = {}
    for name, spec in specs.items():
        log_progress(name)
        per_token, same_top = [], []
        for baseline, logits in zip(expected, logits_of(spec, sequences), strict=True):
            p, q = baseline.float().log_softmax(1), logits.float().log_softmax(1)
            per_token.append((p.exp() * (p - q)).sum(1))
            same_top.append(p.argmax(1) == q.argmax(1))
        divergences[name] = float(torch.cat(per_token).mean())
        agreement = float(torch.cat(same_top).float().mean())
        print(f"  {name}: mean KL divergence {divergences[name]:.3g}, same top token {agreement:.1%}", flush=True)
        gc.collect()
    met = [
        stats.at_most(f"mean KL divergence of {name}", divergences[name], MAX_8_BIT_DIVERGENCE)
        for name in ("int8", "w8a8", "Q8_0")
    ]
    met.append(stats.at_most("that of int4 relative to that of Q4_0", divergences["int4"] / divergences["Q4_0"], 1))
    return all(met)
