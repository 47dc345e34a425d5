"""Compares the speed-ups that `paceline advise` and `paceline eval` report with those that an HTTP client measures.

Each file is a kind of prompt. `advise` runs on its last prompts, greedily. Every candidate is then served with default
settings, and the client sends those prompts to each and to plain decoding in turn. `eval` runs on the recommended one.
With --busy, `advise` runs once more on the first kind, while another program occupies a core.

Bars: both commands' figures are within 10 % of the client's. The recommendation reaches 0.95 of the best candidate's
speed, unless `advise` says that it cannot tell.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import httpx
from paceline.common.files.prompts import Prompt, load_prompts
from paceline.evaluation.advisor.advice import Advice, DrafterOption
from paceline.local.cluster import LocalCluster
from paceline.local.spec import NO_MODEL, SELF, ClusterSpec
from pydantic import TypeAdapter

from bench.lib import report, stats
from bench.lib.arguments import SampleSize, base_parser, parse
from bench.lib.chat_stream import stream_chat
from bench.lib.progress import log_elapsed

NAME = "advise"
PLAIN = "plain decoding"
MAX_ERROR = 0.1
MIN_SHARE_OF_BEST = 0.95
TIMEOUT_S = 3600.0


def run_command(name: str, prompts: Sequence[Prompt], arguments: Sequence[str]) -> bytes:
    """Run a command as a user does, and return its JSON report."""
    with tempfile.TemporaryDirectory(prefix="paceline-advise-") as folder:
        source, result = Path(folder, "prompts.jsonl"), Path(folder, "report.json")
        source.write_text("".join(json.dumps({"messages": prompt.messages()}) + "\n" for prompt in prompts))
        command = [sys.executable, "-m", "paceline.cli.main", name, str(source), f"--json={result}", *arguments]
        subprocess.run([*command, f"--limit={len(prompts)}"], stdout=sys.stderr, check=True, timeout=TIMEOUT_S)
        return result.read_bytes()


def advise(prompts: Sequence[Prompt], arguments: Namespace) -> Advice:
    options = [f"--model={arguments.model}", f"--max-tokens={arguments.tokens}", "--temperature=0", "--no-resume"]
    options += [f"--draft-model={model}" for model in arguments.draft_models]
    options += [f"--weights={arguments.weights}"] * bool(arguments.weights)
    return TypeAdapter(Advice).validate_json(run_command("advise", prompts, options))


def advise_while_busy(prompts: Sequence[Prompt], arguments: Namespace) -> Advice:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as other:
        try:
            return advise(prompts, arguments)
        finally:
            other.kill()


async def start(stack: AsyncExitStack, candidate: DrafterOption, arguments: Namespace) -> LocalCluster:
    draft_model = {"model": candidate.model, "self": SELF}.get(candidate.method, NO_MODEL)
    cluster = LocalCluster(ClusterSpec(model=arguments.model, weights=arguments.weights, draft_model=draft_model))
    await asyncio.to_thread(cluster.prepare, log_elapsed)
    return await stack.enter_async_context(cluster)


async def client_gains(
    clusters: Mapping[str, LocalCluster], kind: str, prompts: Sequence[Prompt], max_tokens: int
) -> dict[str, float]:
    """The answers are equal, so a gain is a ratio of times."""
    sides = {PLAIN: next(iter(clusters.values())), **clusters}
    seconds = dict.fromkeys(sides, 0.0)
    for turn, prompt in enumerate(prompts):
        for name, cluster in stats.alternating(turn, sides.items()):
            body = {"messages": prompt.messages(), "max_tokens": max_tokens, "temperature": 0}
            body |= {"cache_salt": f"{kind} {name}", "speculation": {"mode": "off"} if name == PLAIN else {}}
            async with httpx.AsyncClient(base_url=cluster.http_url, timeout=TIMEOUT_S, trust_env=False) as http:
                started_s = time.perf_counter()
                async for _ in stream_chat(http, body):
                    pass
                seconds[name] += time.perf_counter() - started_s
    return {name: seconds[PLAIN] / seconds[name] for name in sides}


def judge_choice(label: str, advice: Advice, served: Mapping[str, float]) -> bool:
    chosen = advice.recommendation
    name = chosen.candidate.name if chosen.candidate else PLAIN
    share = served[name] / max(served.values())
    print(f"{label}: {name}, at {share:.3g} of the best{f'; cannot tell: {chosen.doubt}' if chosen.doubt else ''}")
    return stats.bars(
        {f"{label}, the best or says that it cannot tell": share >= MIN_SHARE_OF_BEST or bool(chosen.doubt)}
    )


async def judge(
    kind: str, advice: Advice, clusters: Mapping[str, LocalCluster], arguments: Namespace
) -> dict[str, float]:
    """Print the figures of one kind, and return the client's gains."""
    prompts = arguments.kinds[kind]
    served = await client_gains(clusters, kind, prompts, arguments.tokens)
    assert advice.confirmation is not None, advice.notes
    measured = {each.candidate.name: each.gain.value for each in advice.confirmation.candidates}
    print(f"\n{kind}, {len(prompts)} prompts; advise took {sum(advice.seconds.values()):.0f} s")
    for item in advice.candidates:
        name, predicted = item.candidate.name, item.loads[0].gain.value
        ran = f"{measured[name]:.3g}" if name in measured else "not run"
        print(f"  {name}: predicted {predicted:.3g}, advise {ran}, client {served[name]:.3g}")
    best = next(iter(measured))
    options = [f"--address={clusters[best].grpc_address}", f"--max-tokens={arguments.tokens}"]
    evaluation = json.loads(await asyncio.to_thread(run_command, "eval", prompts, options))
    figures = {"advise": measured[best], "eval": evaluation["drafters"]["default"]["all"]["cost"]["measured"]}
    print(f"  {best}: eval {figures['eval']:.3g}")
    for command, figure in figures.items():
        stats.goal_at_most(f"{kind}, error of {command}", abs(figure / served[best] - 1), MAX_ERROR)
    return served


async def measure(arguments: Namespace) -> bool:
    kinds = arguments.kinds
    advices = {kind: await asyncio.to_thread(advise, prompts, arguments) for kind, prompts in kinds.items()}
    first = next(iter(kinds))
    busy = await asyncio.to_thread(advise_while_busy, kinds[first], arguments) if arguments.busy else None
    met = []
    async with AsyncExitStack() as stack:
        candidates = [item.candidate for item in advices[first].candidates]
        clusters = {candidate.name: await start(stack, candidate, arguments) for candidate in candidates}
        await client_gains(clusters, "warm-up", [Prompt(("Describe how bread is made.",))], 8)
        for kind, advice in advices.items():
            served = await judge(kind, advice, clusters, arguments)
            met.append(judge_choice(f"{kind}, recommendation", advice, served))
            if busy is not None and kind == first:
                met.append(judge_choice(f"{kind}, recommendation with a busy core", busy, served))
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("files", type=Path, nargs="+", metavar="FILE", help="prompts of one kind")
    add("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="target model (default: %(default)s)")
    add("--weights", help="quantisation of the target")
    add("--draft-models", nargs="+", default=["demo", SELF], metavar="MODEL", help="(default: %(default)s)")
    add("--busy", action="store_true", help="also advise while a core is busy")
    add("--suffix", default="", help="of the report's name")
    add("--prompts", type=int, default=SampleSize(16, quick=4), metavar="N", help="of each kind (default: %(default)s)")
    add("--tokens", type=int, default=SampleSize(48, quick=8), metavar="N", help="per answer (default: %(default)s)")
    arguments = parse(options, NAME, sys.argv[1:])
    arguments.kinds = {file.stem: load_prompts(file)[-arguments.prompts :] for file in arguments.files}
    with report.reporting(NAME + arguments.suffix, arguments):
        print(report.header(NAME, sys.argv[1:]), flush=True)
        met = asyncio.run(measure(arguments))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
