"""Checks the vLLM engine on this machine's GPU, and times it beside plain vLLM and vLLM's own speculation.

Three servers run in turn with the same model and vLLM arguments: Paceline, `vllm serve`, and `vllm serve` with the same
draft model. They cannot share the GPU's memory, so their timings are not interleaved. All are timed through
/v1/completions with greedy requests, after a warm-up on other prompts.

Bars: plain vLLM, scoring Paceline's greedy and seeded output, finds each token to be its own sample up to rounding;
drafts are accepted; and a grammar is obeyed. Speed has no bar. `paceline advise --gpu-report` reads the output's
line of step costs.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import tempfile
from argparse import ArgumentParser, Namespace
from dataclasses import dataclass
from pathlib import Path

import torch
from paceline.advisor.gpu_costs import GpuReport
from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.text.codec import TextCodec
from paceline.types.params import MAX_LOGPROBS, SamplingParams
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import NO_GENERATION_CONFIG, SampleSize, base_parser, mixed
from bench.lib.report import benchmark_run
from bench.vllm_engine import servers
from bench.vllm_engine.rounding import shortfall

NUM_DRAFT_TOKENS = 4
CHECKED = (SamplingParams(0.0), SamplingParams(0.8, top_p=0.9, seed=1), SamplingParams(1.0, seed=2))
PATTERN = "[0-9]{3}"
GPU_ARGS = ("--gpu-memory-utilization=0.6", "--max-model-len=2048")  # leaves memory for the draft worker
PACELINE, PLAIN, OWN_SPECULATION = "Paceline", "plain vLLM", "vLLM's speculation"

Prompts = list[list[int]]


@dataclass(frozen=True, slots=True)
class Workload:
    """No prompt is used twice, so that neither a prefix cache nor an earlier response helps."""

    checked: Prompts
    timed: dict[int, tuple[Prompts, Prompts]]  # by concurrency: the warm-up's prompts, and the timed ones
    max_tokens: int

    async def time(self, name: str, url: str) -> dict[int, float]:
        rates = {}
        for concurrency, (warm_up, timed) in self.timed.items():
            await servers.take_sample(url, warm_up, max_tokens=self.max_tokens // 4)
            rates[concurrency], _ = await servers.take_sample(url, timed[:concurrency], max_tokens=self.max_tokens)
            print(f"{name}, {concurrency} at a time: {rates[concurrency]:.4g} tokens/s", flush=True)
        return rates


def make_workload(arguments: Namespace, folder: Path) -> Workload:
    codec = TextCodec(tokenizer_files(folder))
    sizes = {concurrency: max(concurrency, arguments.prompts) for concurrency in (1, arguments.concurrency)}
    texts = iter(mixed(arguments.prompts + sum(sizes) + sum(sizes.values())))

    def take(count: int) -> Prompts:
        chats = ([{"role": "user", "content": next(texts)}] for _ in range(count))
        return [list(codec.encode(codec.render_chat(chat))) for chat in chats]

    timed = {concurrency: (take(concurrency), take(size)) for concurrency, size in sizes.items()}
    return Workload(take(arguments.prompts), timed, arguments.max_tokens)


def cluster_spec(arguments: Namespace, vllm_args: list[str], logs: Path) -> ClusterSpec:
    settings = (
        NO_GENERATION_CONFIG,
        f"verifier.engine.model_id={servers.MODEL_NAME}",
        f"verifier.engine.vllm.num_speculative_tokens={NUM_DRAFT_TOKENS}",
        f"draft.engine.device={arguments.draft_device}",
    )
    return ClusterSpec(
        model=arguments.model,
        draft_model=arguments.draft_model,
        engine="vllm",
        engine_args=tuple(vllm_args),
        settings=settings,
        log_dir=logs,
    )


async def generate(address: str, workload: Workload) -> tuple[list[tuple[SamplingParams, Generation]], bool]:
    """Return the responses for plain vLLM to score, and whether the other bars are met."""
    drafting = Speculation("fixed", NUM_DRAFT_TOKENS, "model")
    cases = [(params, prompt) for params in CHECKED for prompt in workload.checked]
    async with AsyncClient(address) as client:
        responses = await asyncio.gather(
            *(
                client.generate(
                    prompt,
                    temperature=params.temperature,
                    top_p=params.top_p,
                    seed=params.seed,
                    max_tokens=workload.max_tokens,
                    ignore_eos=True,
                    speculation=drafting,
                )
                for params, prompt in cases
            )
        )
        constrained = await client.generate(workload.checked[0], regex=PATTERN, max_tokens=8, speculation=drafting)
    accepted = sum(response.speculation.accepted_tokens for response in responses)
    verified = sum(response.speculation.verified_tokens for response in responses)
    met = stats.bars(
        {
            f"drafts are accepted ({accepted} of {verified})": accepted > 0,
            f"a grammar is obeyed ({constrained.text!r})": re.fullmatch(PATTERN, constrained.text) is not None,
        }
    )
    return [(params, response) for (params, _), response in zip(cases, responses, strict=True)], met


async def step_costs(address: str, workload: Workload, arguments: Namespace) -> GpuReport:
    """Return the verifier's own cost curve, and the router's wait per draft token at each concurrency."""
    drafting = Speculation("fixed", NUM_DRAFT_TOKENS, "model", continuations=False)
    draft_steps = []
    async with AsyncClient(address) as client:
        for concurrency, (warm_up, _) in workload.timed.items():  # cached by now, so no prefill delays a draft
            calls = (
                client.generate(
                    prompt, temperature=0, max_tokens=workload.max_tokens, ignore_eos=True, speculation=drafting
                )
                for prompt in warm_up
            )
            metrics = [response.speculation for response in await asyncio.gather(*calls)]
            wait_s = sum(item.draft_wait_us for item in metrics) / 1e6
            draft_steps.append((concurrency, wait_s / max(1, sum(item.drafted_tokens for item in metrics))))
        (model,) = await client.models()
    return GpuReport(
        device=device_name(),
        model=arguments.model,
        draft_model=arguments.draft_model,
        target_steps=tuple(model.cost_curve),
        draft_steps=tuple(draft_steps),
    )


def device_name() -> str:
    return torch.cuda.get_device_name() if torch.cuda.is_available() else "none"


async def score(url: str, responses: list[tuple[SamplingParams, Generation]], tolerance: float) -> bool:
    shortfalls = []
    async with servers.client(url) as http:
        for params, response in responses:
            tokens = [*response.started.prompt_token_ids, *response.token_ids]
            scored = await servers.complete(http, tokens, max_tokens=1, prompt_logprobs=MAX_LOGPROBS)
            rows = scored["choices"][0]["prompt_logprobs"][-len(response.tokens) :]
            for position, (token, row) in enumerate(zip(response.token_ids, rows, strict=True)):
                logprobs = {int(rival): entry["logprob"] for rival, entry in row.items()}
                shortfalls.append(shortfall(token, logprobs, params, position))
    print(f"{sum(value == 0 for value in shortfalls)} of {len(shortfalls)} tokens are exactly plain vLLM's samples")
    return stats.at_most("largest logit difference that would explain any other", max(shortfalls), tolerance)


async def measure(arguments: Namespace, logs: Path) -> bool:
    vllm_args = [*(GPU_ARGS if torch.cuda.is_available() else ()), *arguments.vllm_arg]
    folder = await asyncio.to_thread(resolver.fetch, arguments.model, print)
    draft_folder = await asyncio.to_thread(resolver.fetch, arguments.draft_model, print)
    workload = make_workload(arguments, folder)
    rates = {}
    print(f"starting {PACELINE}", flush=True)
    async with LocalCluster(cluster_spec(arguments, vllm_args, logs)) as cluster:
        responses, met = await generate(cluster.grpc_address, workload)
        rates[PACELINE] = await workload.time(PACELINE, cluster.http_url)
        print((await step_costs(cluster.grpc_address, workload, arguments)).line, flush=True)
    print(f"starting {PLAIN}", flush=True)
    async with servers.vllm_serve(folder, vllm_args, logs / "vllm-plain.log") as url:
        rates[PLAIN] = await workload.time(PLAIN, url)
        met &= await score(url, responses, arguments.tolerance)
    print(f"starting {OWN_SPECULATION}", flush=True)
    speculation = {"method": "draft_model", "model": str(draft_folder), "num_speculative_tokens": NUM_DRAFT_TOKENS}
    vllm_args.append(f"--speculative-config={json.dumps(speculation)}")
    try:
        async with servers.vllm_serve(folder, vllm_args, logs / "vllm-speculation.log") as url:
            rates[OWN_SPECULATION] = await workload.time(OWN_SPECULATION, url)
    except servers.StartFailed as error:  # vLLM supports fewer pairs than Paceline does
        print(f"{OWN_SPECULATION} was not measured: {error}")
    for name in (name for name in rates if name != PLAIN):
        ratios = (f"{rate / rates[PLAIN][size]:.2f} with {size} at a time" for size, rate in rates[name].items())
        print(f"{name} over {PLAIN}: {', '.join(ratios)}")
    return met


def make_parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct", help="target model (default: %(default)s)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="draft model (default: %(default)s)")
    add("--draft-device", default="cuda", help="device of Paceline's draft worker (default: %(default)s)")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    add("--prompts", type=int, default=SampleSize(6, quick=1), help="prompts per case (default: %(default)s)")
    add("--max-tokens", type=int, default=SampleSize(128, quick=8), help="tokens per response (default: %(default)s)")
    add("--concurrency", type=int, default=SampleSize(16, quick=2), help="of the second timing (default: %(default)s)")
    add("--tolerance", type=float, default=0.5, help="logit difference that counts as rounding (default: %(default)s)")
    return options


def main() -> int:
    with benchmark_run(make_parser()) as arguments:
        if arguments.draft_device != "cpu" and not torch.cuda.is_available():
            raise SystemExit("This run needs a CUDA GPU, and torch finds none. `make vllm` tests on a CPU.")
        logs = Path(tempfile.mkdtemp(prefix="paceline-gpu-"))
        print(f"logs are in {logs}", file=sys.stderr)
        print(f"GPU: {device_name()}")
        met = asyncio.run(measure(arguments, logs))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
