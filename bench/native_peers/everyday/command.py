"""Compares what a chat client gets from Paceline's defaults, and from llama.cpp and ik_llama.cpp at their best.

The workload and the client are those of `bench pair`: whole uncached requests over HTTP, with thinking on. The peers
are told the model's sampling defaults, and get the same threads. In Q4_K_M, all load the same file. Each server samples
its own text, so the figure is the median ratio of output tokens per second, by conversation.

Each peer's setting is chosen on other conversations: flash attention, weight layout and lookups, and for ik_llama.cpp,
which drafts across vocabularies, Paceline's untuned draft model. The bar, in Q4_K_M: at least 1.8 times the fastest
peer's speed. A request in which a busy machine slowed a peer fails the case, and the next run repeats it.

The peers are built for this processor on first use, unless the variables LLAMA_SERVER and IK_LLAMA_SERVER name their
llama-server. Every finished request is saved, so the same command resumes a killed run. --report stores each case as
native_peers_everyday_CASE.

--plain compares plain decoding, prefill and long documents. It has its own --help.
"""

from argparse import Namespace
from collections.abc import Sequence
from functools import partial
from itertools import product

from bench.catalogue import RESULTS
from bench.everyday import figures
from bench.everyday.collector import Collector
from bench.everyday.options import (
    Q4_K_M,
    add_list_option,
    case_name,
    default_server,
    everyday_parser,
    selected_conversations,
)
from bench.everyday.runner import run_cases
from bench.everyday.sides import Side
from bench.lib import stats
from bench.lib.arguments import parse
from bench.lib.failures import continuing
from bench.native_peers.everyday import comparison
from bench.native_peers.everyday.peers import PEERS

BARS = {Q4_K_M: 1.8}
_SCREENING_TOKENS = 128


async def _run_case(arguments: Namespace, weights: str, collector: Collector) -> bool:
    failures: list[str] = []
    peers = []
    for name in arguments.peers:
        with continuing(name, failures):
            peer = PEERS[name](arguments, weights)
            print(f"\n{name}")
            best = await comparison.screen(collector, peer, min(arguments.max_tokens, _SCREENING_TOKENS), failures)
            peers.append(Side(name, best, arguments.max_tokens))
    if not peers:
        raise RuntimeError("no peer ran")
    # The field is at its default. It keeps these samples apart from those of `bench pair`, which may be hours old.
    ours = Side("Paceline", default_server(arguments, weights), arguments.max_tokens, {"n": 1})
    conversations = selected_conversations(arguments)
    samples = await collector.collect([peers[0], ours, *peers[1:]], conversations, arguments.block)
    print()
    figures.print_samples(samples, conversations)
    met = comparison.judge(samples, ours.name, BARS.get(weights))
    return stats.bars({f"failed measurements: {'; '.join(failures) or 'none'}": not failures}) and met


def main(argv: Sequence[str]) -> int:
    options = everyday_parser(__doc__)
    add_list_option(options, "--peers", PEERS)
    options.add_argument("--prepare", action="store_true", help="only build the peers and convert the models")
    arguments = parse(options, "native_peers", argv)
    if arguments.prepare:
        for name, weights in product(arguments.peers, arguments.formats):
            PEERS[name](arguments, weights)
        return 0
    cases = {case_name(arguments, weights): partial(_run_case, arguments, weights) for weights in arguments.formats}
    return run_cases("native_peers", cases, arguments, argv, RESULTS)
