"""Selects each peer's best setting, and judges Paceline against the fastest peer."""

import statistics

from bench.everyday import figures
from bench.everyday.collector import Collector, Samples
from bench.everyday.sides import Side
from bench.everyday.workload import SCREENING
from bench.lib import stats
from bench.lib.failures import continuing
from bench.native_peers.everyday.peers import ChatPeer
from bench.native_peers.everyday.server import PeerServer


async def screen(collector: Collector, peer: ChatPeer, max_tokens: int, failures: list[str]) -> PeerServer:
    """Try each stage's options on top of the fastest setting so far. A setting that fails is added to ``failures``."""
    rates: dict[PeerServer, float] = {}

    async def measure(server: PeerServer) -> None:
        with continuing(server.setting, failures):
            samples = await collector.collect([Side(server.setting, server, max_tokens)], SCREENING, len(SCREENING))
            rates[server] = statistics.geometric_mean(sample.rate for sample in samples[server.setting])
            print(f"    {server.setting}: {rates[server]:.3g} tokens/s", flush=True)
            if any(sample.is_disturbed for sample in samples[server.setting]):
                failures.append(f"{server.setting} (the machine was busy)")

    print(f"  screening, {len(SCREENING)} other conversations x up to {max_tokens} tokens")
    for server in peer.defaults:
        await measure(server)
    if not rates:
        raise RuntimeError("the peer does not run with its defaults")
    for stage in peer.stages:
        best = max(rates, key=rates.__getitem__)
        for name, options in stage.items():
            await measure(best.with_options(name, options))
    return max(rates, key=rates.__getitem__)


def judge(samples: Samples, ours: str, bar: float | None) -> bool:
    ratios = {name: figures.compare(samples, ours, name) for name in samples if name != ours}
    fastest = min(ratios, key=lambda name: statistics.median(ratios[name]))
    label = f"speed as a multiple of the fastest peer's ({fastest})"
    met = bar is None or stats.goal_at_least(label, stats.median(ratios[fastest]), bar)
    num_disturbed = sum(sample.is_disturbed for group in samples.values() for sample in group)
    return stats.bars({f"requests in which a peer waited for a CPU: {num_disturbed}": not num_disturbed}) and met
