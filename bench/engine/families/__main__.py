"""Plain decoding and prefill beside llama.cpp and ik_llama.cpp, on 4-bit files with the shapes of recent models.

The weights are random. One client sends whole, uncached requests: a short prompt with a long answer, and a long prompt
with an answer of one token. Each setting of the peers is timed once, and the fastest then alternates with Paceline.

Bars: each case is at least 1.1 times as fast as that peer. After its first request, an idle verifier takes at most
1.1 times the file plus 800 MB. --report stores one file per model.
"""

import asyncio
import random
import sys
import time
from argparse import Namespace
from collections.abc import Sequence

import httpx

from bench.engine.families.peers import peer_settings
from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import MODELS
from bench.everyday.client import Endpoint, connect
from bench.lib import machine, stats
from bench.lib.arguments import NO_PREFIX_CACHING, base_parser, parse
from bench.lib.checkout import paceline_up
from bench.lib.idle_memory import resident_bytes
from bench.lib.machine import ROOT
from bench.lib.report import header, reporting
from bench.native_peers.everyday.server import PeerServer
from bench.native_peers.llama_cpp.programs import IK_LLAMA_CPP, LLAMA_CPP

CASES = {"decoding": (2, 32), "prefill": (128, 1)}  # prompt and output tokens
MIN_SPEEDUP = 1.1
_WARM_UP = (16, 2)  # pages in the weights
_SCREENING = {"decoding": (2, 12), "prefill": (64, 1)}
_MAX_ATTEMPTS = 3  # ik_llama.cpp cannot encode some random answers
_TOKEN_IDS = range(1000, 200_000)


async def _tokens_per_s(server: Endpoint, sizes: tuple[int, int], seed: int) -> float:
    prompt_tokens, output_tokens = sizes
    rng = random.Random(seed)  # noqa: S311
    for _ in range(_MAX_ATTEMPTS):
        prompt = rng.sample(_TOKEN_IDS, prompt_tokens)
        body = {"prompt": prompt, "max_tokens": output_tokens, "ignore_eos": True, **server.options}
        started = time.perf_counter()
        response = await server.http.post("/v1/completions", json=body)
        seconds = time.perf_counter() - started
        if not response.is_server_error:
            break
        print(f"    {server.origin} failed, and gets another prompt: {response.text[:200]}")
    usage = response.raise_for_status().json()["usage"]
    if usage["completion_tokens"] != output_tokens:
        raise RuntimeError(f"it generated {usage['completion_tokens']} of {output_tokens} tokens")
    return max(sizes) / seconds


async def _screen(model: str, settings: Sequence[PeerServer]) -> dict[str, PeerServer]:
    """Return the fastest setting for each case."""
    rates: dict[PeerServer, dict[str, float]] = {}
    for setting in settings:
        try:
            async with setting.start() as peer:
                await _tokens_per_s(peer, _WARM_UP, seed=-1)
                rates[setting] = {case: await _tokens_per_s(peer, _SCREENING[case], seed=-2) for case in CASES}
        except (RuntimeError, httpx.HTTPError) as error:
            print(f"{model}, screening {setting.setting}: failed ({error})")
            print(*getattr(error, "__notes__", ()), file=sys.stderr)
            continue
        figures = ", ".join(f"{case} {rate:.3g}" for case, rate in rates[setting].items())
        print(f"{model}, screening {setting.setting}, tokens/s: {figures}", flush=True)
    return {case: max(rates, key=lambda setting: rates[setting][case]) for case in CASES}


async def _compare(label: str, ours: Endpoint, setting: PeerServer, sizes: tuple[int, int], repeats: int) -> bool:
    async with setting.start() as peer:
        sides: list[tuple[Endpoint, list[float]]] = [(ours, []), (peer, [])]
        for server, _ in sides:
            await _tokens_per_s(server, _WARM_UP, seed=-1)
        for turn in range(repeats):
            for server, rates in stats.alternating(turn, sides):
                rates.append(await _tokens_per_s(server, sizes, seed=turn + 100))
    (_, our_rates), (_, peer_rates) = sides
    print(f"{label}, tokens/s: Paceline {stats.spread(our_rates)}; {setting.setting} {stats.spread(peer_rates)}")
    return stats.goal_at_least(
        f"{label}, speed relative to the best peer", stats.ratio(our_rates, peer_rates), MIN_SPEEDUP
    )


async def _measure(model: str, arguments: Namespace) -> bool:
    file = random_file(model)
    fastest = await _screen(model, peer_settings(file, arguments.threads))
    options = ["--model", str(file), "--draft-model=none", f"--threads={arguments.threads}", "--set", NO_PREFIX_CACHING]
    met = True
    with paceline_up(ROOT, options) as cluster:
        async with connect(cluster.addresses["http"]) as http:
            ours = Endpoint(http, "Paceline", {"model": model, "temperature": 0, "speculation": {"mode": "off"}})
            verifier = cluster.service_processes()["verifier"]
            await _tokens_per_s(ours, _WARM_UP, seed=-3)
            idle_mb = resident_bytes(verifier) / 1e6
            for case, sizes in CASES.items():
                met &= await _compare(f"{model}, {case}", ours, fastest[case], sizes, arguments.repeats)
        used_mb = resident_bytes(verifier) / 1e6
    file_mb = file.stat().st_size / 1e6
    print(f"{model}: file {file_mb:.0f} MB, idle verifier {idle_mb:.0f} MB, with all prompts cached {used_mb:.0f} MB")
    return stats.at_most(f"{model}, idle memory relative to its limit", idle_mb / (1.1 * file_mb + 800), 1) and met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS), help="(default: all)")
    options.add_argument("--threads", type=int, default=2, help="CPU threads per engine (default: 2)")
    options.add_argument("--repeats", type=int, default=5, help="of each case (default: 5)")
    arguments, met = parse(options, "families", sys.argv[1:]), []
    for model in arguments.models:
        with reporting(f"families_{machine.slug(model).replace('-', '_')}", arguments):
            print(header("families", sys.argv[1:], arguments.threads))
            for project in (LLAMA_CPP, IK_LLAMA_CPP):
                print(f"{project.name}: {project.origin()}")
            met.append(asyncio.run(_measure(model, arguments)))
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
