"""Checks the vLLM engine on this machine's GPU, and times it beside plain vLLM and vLLM's own speculation.

Paceline runs once for each kind of drafter, then `vllm serve` without speculation and with its counterpart of each.
The servers cannot share the GPU's memory, so their timings are not interleaved. All are timed through /v1/completions,
with greedy and top-p requests. The `ngram` cluster has all the GPU's memory, and is also timed without drafts.
The draft model's steps are timed alone too, as a waiting round runs them and as drafting ahead does.

Correctness, which --check requires: with each drafter, plain vLLM finds every greedy and seeded token to be its own
sample up to rounding, drafts are accepted, a grammar is obeyed, and no process crashes. Requests that overfill the KV
cache complete. With a head, and with a hybrid model, a restarted verifier loads a prompt from the cache tiers.
Hits in host memory are timed against computing, and their copies leave no process with a context on a second GPU.
Speed, which --check-speed requires: without drafts, Paceline has at least 0.95 of plain vLLM's
throughput in every case. `paceline advise --gpu-report` reads the output.
"""

import asyncio
import json
import sys
import tempfile
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch
from paceline.common.types.messages import HEAD
from paceline.common.types.workers import AUTO
from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.evaluation.advisor.gpu_costs import GpuReport
from paceline.local.cluster import LocalCluster
from paceline.text.codec import TextCodec
from paceline_client import AsyncClient, Speculation

from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine import servers
from bench.vllm_engine.gpu import checks, draft_paths
from bench.vllm_engine.gpu.preflight import require_gpu
from bench.vllm_engine.gpu.setups import (
    KINDS,
    LOOKUP,
    MODEL,
    NUM_DRAFT_TOKENS,
    Setup,
    base_spec,
    make_setups,
    vllm_args,
    with_redis,
)
from bench.vllm_engine.gpu.shared_cache import check_host_memory, check_restart
from bench.vllm_engine.gpu.timing import NO_DRAFTS, PLAIN, Rates, Workload, compare
from bench.vllm_engine.gpu.verdicts import Verdicts, conclude


class Comparison:
    """The servers of one target model."""

    def __init__(self, arguments: Namespace, folder: Path, logs: Path) -> None:
        self._arguments = arguments
        self._folder = folder
        self._logs = logs
        codec = TextCodec(tokenizer_files(folder))
        self._workload = Workload(codec, sorted(set(arguments.requests)), arguments.max_tokens, arguments.repeats)
        self._rates: dict[str, Rates] = {}  # by server
        self._responses: dict[str, checks.Responses] = {}  # by drafter

    async def run(self, setups: Sequence[Setup]) -> Verdicts:
        met = [await self._run_paceline(setup) for setup in setups]
        met.append(await self._run_plain())
        for config in dict.fromkeys(setup.counterpart for setup in setups):
            await self._run_counterpart(config)
        fast = compare(self._rates, self._arguments.min_share)
        return Verdicts(correct=all(met), fast=fast if NO_DRAFTS in self._rates else None)

    async def _run_paceline(self, setup: Setup) -> bool:
        arguments, workload, drafter = self._arguments, self._workload, setup.drafter
        name = f"Paceline with {drafter}"
        if drafter == MODEL:
            await asyncio.to_thread(draft_paths.measure, setup.spec, workload.sizes, arguments.repeats)
        print(f"starting {name}", flush=True)
        spec = replace(setup.spec, log_dir=self._logs / drafter)
        async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
            print(f"{name}: {servers.describe_backends(cluster.log_dir / 'verifier-0.log')}")
            fixed = Speculation("fixed", NUM_DRAFT_TOKENS, drafter, continuations=False)
            prompts = workload.prompts(arguments.prompts)
            self._responses[drafter], met = await checks.check_drafter(client, fixed, prompts, arguments.max_tokens)
            adaptive = {"drafter": drafter, "continuations": False}
            self._rates[name] = await workload.time(name, cluster.http_url, speculation=adaptive)
            if drafter == LOOKUP:
                self._rates[NO_DRAFTS] = await workload.time(NO_DRAFTS, cluster.http_url, speculation={"mode": "off"})
                met &= await checks.check_full_memory(cluster, client, arguments.burst, arguments.max_tokens)
            elif drafter == MODEL:
                print((await self._step_costs(client, fixed)).line, flush=True)
            met &= checks.check_no_restarts(cluster, drafter)
            if drafter == HEAD:
                met &= await check_restart(drafter, cluster, client, arguments.tolerance)
            return met

    async def _step_costs(self, client: AsyncClient, drafting: Speculation) -> GpuReport:
        draft_steps = await self._workload.draft_steps(client, drafting)
        (model,) = await client.models()
        return GpuReport(
            device=device_name(),
            model=self._arguments.model,
            draft_model=self._arguments.draft_model,
            target_steps=tuple(model.cost_curve),
            draft_steps=draft_steps,
        )

    async def _run_plain(self) -> bool:
        print(f"starting {PLAIN}", flush=True)
        met = True
        async with servers.vllm_serve(self._folder, vllm_args(self._arguments), self._logs / "vllm.log") as url:
            print(f"{PLAIN}: {servers.describe_backends(self._logs / 'vllm.log')}")
            self._rates[PLAIN] = await self._workload.time(PLAIN, url)
            for drafter, responses in self._responses.items():
                met &= await checks.check_tokens(url, drafter, responses, self._arguments.tolerance)
        return met

    async def _run_counterpart(self, config: str) -> None:
        method = json.loads(config)["method"]
        name = f"vLLM with {method}"
        if name in self._rates:  # --head and --drafter-checkpoint have the same method
            name += " (--drafter-checkpoint)"
        print(f"starting {name}", flush=True)
        args = (*vllm_args(self._arguments), f"--speculative-config={config}")
        try:
            async with servers.vllm_serve(self._folder, args, self._logs / f"vllm-{method}.log") as url:
                self._rates[name] = await self._workload.time(name, url)
        except (servers.StartFailed, RuntimeError) as error:  # vLLM supports fewer drafters than Paceline does
            print(f"{name} was not measured: {error}")


async def check_hybrid(arguments: Namespace) -> Verdicts:
    """The model is served with the head that `serve` chooses."""
    print(f"starting {arguments.hybrid_model}", flush=True)
    spec = replace(
        with_redis(base_spec(arguments)), model=arguments.hybrid_model, draft_model=AUTO, drafter_checkpoint=None
    )
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        return Verdicts(correct=await check_restart("hybrid", cluster, client, arguments.tolerance), fast=None)


def device_name() -> str:
    return torch.cuda.get_device_name() if torch.cuda.is_available() else "none"


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def speculative_config(text: str) -> str:
    if "method" not in dict(json.loads(text)):
        raise ValueError(text)
    return text


def make_parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct", help="target model (default: %(default)s)")
    add("--drafters", nargs="+", choices=KINDS, default=KINDS, help="kinds of drafter to check (default: all)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="draft model (default: %(default)s)")
    add(
        "--drafter-checkpoint",
        type=Path,
        help="the target's hidden-state drafter (default: the demo model with its own)",
    )
    add("--head", type=speculative_config, metavar="JSON", help="vLLM's --speculative-config (default: that drafter)")
    add("--hybrid-model", default="Qwen/Qwen3.5-0.8B", help="for the cache tiers, or empty (default: %(default)s)")
    timed = SampleSize("Qwen/Qwen3-8B", quick="")
    add("--cache-model", default=timed, help="for timing a hit in host memory, or empty (default: %(default)s)")
    add("--draft-device", default="cuda", help="device of Paceline's draft worker (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for Paceline; may be repeated")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    sizes = SampleSize([1, 16, 128], quick=[1, 2])
    add("--requests", "--concurrency", type=positive, nargs="+", default=sizes, help="at once (default: %(default)s)")
    for flag, default, meaning in (
        ("--burst", SampleSize(256, quick=4), "requests that fill the memory"),
        ("--repeats", SampleSize(3, quick=1), "timings per case"),
        ("--prompts", SampleSize(6, quick=1), "prompts whose responses are scored"),
        ("--cache-tokens", SampleSize(4096, quick=256), "length of the prompts of --cache-model"),
        ("--max-tokens", SampleSize(256, quick=8), "tokens per response"),
    ):
        add(flag, type=positive, default=default, help=f"{meaning} (default: %(default)s)")
    add("--check-speed", action="store_true", help="exit with 3 unless the speed bar is met")
    add("--min-share", type=float, default=0.95, help="of plain vLLM's throughput (default: %(default)s)")
    add("--tolerance", type=float, default=0.5, help="logit difference that counts as rounding (default: %(default)s)")
    return options


def main() -> int:
    with benchmark_run(make_parser()) as arguments, tempfile.TemporaryDirectory() as scratch:
        if arguments.draft_device != "cpu" and not torch.cuda.is_available():
            require_gpu()  # names the cause, if it is the driver
            raise SystemExit("This run needs a CUDA GPU, and torch finds none. `make vllm` tests on a CPU.")
        print(f"GPU: {device_name()}")
        setups = make_setups(arguments, Path(scratch))
        verdicts = []
        for model in dict.fromkeys(setup.spec.model for setup in setups):
            logs = Path(tempfile.mkdtemp(prefix="paceline-gpu-"))
            print(f"target: {model}")
            print(f"logs are in {logs}", file=sys.stderr)
            comparison = Comparison(arguments, resolver.fetch(model, print), logs)
            verdicts.append(asyncio.run(comparison.run([setup for setup in setups if setup.spec.model == model])))
        if arguments.hybrid_model:
            verdicts.append(asyncio.run(check_hybrid(arguments)))
        if arguments.cache_model:
            verdicts.append(Verdicts(correct=asyncio.run(check_host_memory(arguments)), fast=None))
        return conclude(verdicts, check=arguments.check, check_speed=arguments.check_speed)


if __name__ == "__main__":
    sys.exit(main())
