"""Compares plain decoding of the real Gemma 3 270M in Q4_K_M with llama.cpp at its best, in about three minutes.

Both load the same file, get the same threads, and decode greedily without drafts. One client times whole uncached
requests over HTTP. This is a base model, so it continues the text of the everyday conversations, ignoring end tokens.
llama.cpp's setting is chosen on other texts. The bar: the median ratio of output tokens per second is at least 1.

llama.cpp is built for this processor on first use, unless the variable LLAMA_SERVER names a llama-server.
"""

import asyncio
import sys
import tempfile
from argparse import Namespace
from contextlib import aclosing
from pathlib import Path

from paceline.common.runtime.machine.resources import available_cpus

from bench.everyday import figures, workload
from bench.everyday.client import Endpoint
from bench.everyday.collector import Collector
from bench.everyday.paceline_server import PacelineServer
from bench.everyday.sides import Side
from bench.everyday.store import SampleStore
from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.real_models import gemma_3_270m
from bench.lib.report import benchmark_run
from bench.native_peers.everyday import comparison
from bench.native_peers.everyday.peers import ATTENTION, MAX_PROMPT_TOKENS, ChatPeer
from bench.native_peers.everyday.server import PeerServer, server_command
from bench.native_peers.llama_cpp.programs import LLAMA_CPP
from bench.native_peers.llama_cpp.server import GREEDY
from bench.speculation.pair.cases import positive

BAR = 1.0
_OUR_FIELDS = {"temperature": 0.0, "ignore_eos": True, "speculation": {"mode": "off"}}
_SCREENING_TOKENS = 128
_TEXTS_PER_TURN = 4


def _llama_cpp(model: str, max_tokens: int) -> ChatPeer:
    command = server_command(LLAMA_CPP, len(available_cpus()), MAX_PROMPT_TOKENS + max_tokens)
    default = PeerServer(LLAMA_CPP.origin(), "Q4_K_M", (*command, "--model", model), GREEDY | {"ignore_eos": True})
    checkpoints = {"no checkpoints": ("--ctx-checkpoints", "0")}  # of the window; uncached prompts never use them
    return ChatPeer([default], [ATTENTION, checkpoints])


async def _measure(model: str, arguments: Namespace, store: SampleStore) -> bool:
    max_tokens = arguments.max_tokens
    texts = workload.HELD_OUT[: arguments.texts]
    failures: list[str] = []
    print(f"\n{len(texts)} texts x {max_tokens} tokens\n\n{LLAMA_CPP.name}")
    async with aclosing(Collector(store, Endpoint.complete)) as collector:
        peer = _llama_cpp(model, max_tokens)
        best = await comparison.screen(collector, peer, min(max_tokens, _SCREENING_TOKENS), failures)
        theirs = Side(LLAMA_CPP.name, best, max_tokens)
        ours = Side("Paceline", PacelineServer(model, draft_model="none"), max_tokens, _OUR_FIELDS)
        samples = await collector.collect([theirs, ours], texts, _TEXTS_PER_TURN)
    print()
    figures.print_samples(samples, texts)
    met = comparison.judge(samples, ours.name, BAR)
    return stats.bars({f"failed measurements: {'; '.join(failures) or 'none'}": not failures}) and met


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--texts", type=positive, default=SampleSize(12, quick=1), help="number of prompts (default: %(default)s)")
    add("--max-tokens", type=positive, default=SampleSize(200, quick=16), help="per request (default: %(default)s)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        met = asyncio.run(_measure(str(gemma_3_270m()), arguments, SampleStore(Path(folder))))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
