"""Checks that guardrails detect a degraded drafter and raise no false alarms, with the demo model in real processes.

drift   Under load, the draft worker is replaced by one with shuffled weights, and later by a healthy one. The rule must
        fire within 200 rounds. While the drafter is off, throughput must be at least 0.95 of plain decoding's (paired).
        Drafting must resume once the drafter is healthy.
canary  Three routers, each in its own processes, share only Redis. An n-gram canary against the shipped DSpark drafter
        must be rolled back, and DSpark must be promoted over a draft model made of the target's first six layers. All
        three must report each result within 5 s of the first, although one of them gets no traffic. A new router with
        an invalid rules file must then start with the fleet's rules and result.
loop    The retraining workflow must work end to end: the drafter degrades and is turned off, traffic is captured, the
        last healthy checkpoint is fine-tuned on it for a few steps, and the result is promoted as a canary. The
        checkpoint would beat the degraded drafter without training, so this does not measure a gain from training.
calm    At most one alarm in 100,000 rounds of mixed prompts, greedy and sampled. This takes about 15 minutes.
rule    The drift rule of deploy/guardrails.yaml, on generated traffic (see drift_traffic) and without processes. It
        must raise no alarm in 100,000 requests, and fire within 200 requests whenever acceptance is halved, on one
        replica and on three. Its constants were tuned on seeds below 100.

In the first three parts, a repeated prompt must always get the same tokens.
"""

import asyncio
import itertools
import json
import logging
import math
import shutil
import statistics
import sys
import tempfile
import time
from argparse import Namespace
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import torch
from paceline.cache.targets import TargetCache
from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.local_server import LocalRedisServer
from paceline.common.types.facts import RoundFact
from paceline.common.types.params import SpeculationParams
from paceline.common.types.requests import Request, SamplingRequest
from paceline.drafters.hidden.checkpoint import WEIGHTS, read_config, read_tensors
from paceline.local.child import Child, ProcessSpec
from paceline.local.spec import SHIPPED
from paceline.router import guardrail_monitor
from paceline.router.router import Router
from paceline.speculation.guardrails.guardrails import GuardrailDecision
from paceline.training import state as training_state
from paceline_client import AsyncClient, Speculation
from safetensors.torch import load_file, save_file

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser, mixed
from bench.lib.harness import OFF, complete, fixed
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from tests.acceptance.drift_traffic import Fleet, shipped_drift_rule
from tests.acceptance.status_lines import status_lines

HEALTHY = SHIPPED["demo"]
RULE = {"name": "drift", "signal": "drift", "limit": 0.1, "window": 200, "action": "off"}
SPECULATION = fixed("dspark", 2)
NUM_CLIENTS = 3
MAX_TOKENS = 32
PROMPTS = mixed(70)
NUM_REPEATED_PROMPTS = 15
MAX_ROUNDS_TO_FIRE = 200
MAX_REQUESTS_TO_FIRE = 200
HEALTHY_REQUESTS = 500  # before acceptance is halved
FIRST_SEED = 1000
NUM_ROUTERS = 3
MAX_AGREEMENT_S = 5.0
POLL_S = 0.1
TIMEOUT_S = 300.0

Bars = dict[str, bool]


@dataclass(frozen=True, slots=True)
class Sizes:
    baseline_rounds: int  # before the drafter degrades; more than the rule's window
    reprobe_s: float  # must outlast the paired requests, during which the drafter has to stay off
    num_pairs: int
    recovery_rounds: int
    training_steps: int


FULL = Sizes(baseline_rounds=400, reprobe_s=40, num_pairs=8, recovery_rounds=150, training_steps=8)
QUICK = Sizes(baseline_rounds=250, reprobe_s=20, num_pairs=5, recovery_rounds=50, training_steps=4)


def write_degraded_drafter(folder: Path) -> Path:
    """Copy the shipped drafter and shuffle its weights, except for the projector, which the verifiers hold."""
    tensors = load_file(HEALTHY / WEIGHTS)
    generator = torch.Generator().manual_seed(1)
    for name, tensor in tensors.items():
        if name.startswith(("layers.", "markov_head.")):
            tensors[name] = tensor.flatten()[torch.randperm(tensor.numel(), generator=generator)].view_as(tensor)
    shutil.copytree(HEALTHY, folder)
    save_file(tensors, folder / WEIGHTS)
    return folder


class Testbed(logging.Handler):
    """Replaceable worker processes and an in-process router, whose guardrail decisions arrive as log records."""

    router: Router

    def __init__(self, folder: Path, redis_url: str, stack: AsyncExitStack, sizes: Sizes) -> None:
        super().__init__()
        self.folder = folder
        self.sizes = sizes
        self.drafted_rounds: Counter[str] = Counter()  # by the fingerprint of the drafter's weights
        self.events: dict[str, list[int]] = {}  # per occurrence, the rounds that the newest weights had drafted
        self.outputs: dict[int, list[int]] = {}  # the first response to each prompt
        self.num_repeats = 0
        self.num_changed = 0
        self._registry = {"redis": redis_url}
        self._stack = stack
        self._started = time.monotonic()
        self._counter = itertools.count()

    def note(self, message: str) -> None:
        print(f"{time.monotonic() - self._started:5.0f} s  {message}", flush=True)

    def emit(self, record: logging.LogRecord) -> None:
        self.note(record.getMessage())
        match record.args:
            case (GuardrailDecision(event=event),):
                self.events.setdefault(event, []).append([0, *self.drafted_rounds.values()][-1])

    def write_guardrails(self, version: str, **content: object) -> None:
        (self.folder / "guardrails").write_text(json.dumps({"version": version, **content}))

    async def start_verifier(self, *projectors: Path, **config: object) -> Child:
        return await self._start("verifier", projectors=[str(path) for path in (HEALTHY, *projectors)], **config)

    async def start_draft_worker(self, checkpoint: Path) -> Child:
        hidden = {"checkpoint": str(checkpoint), "target": "demo"}
        return await self._start("draft", engine=None, drafters=["dspark"], default_drafter="dspark", hidden=hidden)

    async def start_router(self) -> Child:
        """Start a router with a state folder of its own, as on another machine."""
        state = f"{self.folder}/state-{next(self._counter)}"
        return await self._start("router", **self._router_config(state), grpc_port=0, http_port=0)

    async def start_plain_draft_worker(self, drafter: str, model: str = "") -> Child:
        engine = {"model": model} if model else None
        return await self._start("draft", engine=engine, drafters=[drafter], default_drafter=drafter)

    def _router_config(self, state_folder: str) -> dict[str, Any]:
        rules = f"{self.folder}/guardrails"
        return {"guardrails_file": rules, "guardrails_state_folder": state_folder, "draft_deadline_ms": 1000}

    async def _start(self, service: str, **config: Any) -> Child:
        path = self.folder / f"{service}-{next(self._counter)}.yaml"
        path.write_text(json.dumps(config | {"registry": self._registry}))
        spec = ProcessSpec(service, ("-m", f"paceline.{service}", "--config", str(path)))
        child = Child(spec, path.with_suffix(".log"), lambda *_: None)
        self._stack.push_async_callback(child.stop, 0)
        await child.start()
        return child

    async def connect(self) -> None:
        config = self._router_config(f"{self.folder}/state") | {"registry": self._registry}
        self.router = await Router.connect(RouterConfig.model_validate(config), on_round=self._count_rounds)
        self._stack.push_async_callback(self.router.close)

    def _count_rounds(self, facts: list[RoundFact]) -> None:
        for fact in facts:
            if fact.committed is not None and fact.committed.drafted:
                self.drafted_rounds[fact.pairing.draft_fingerprint] += 1

    async def send(self, prompt_index: int, speculation: SpeculationParams = SPECULATION) -> float:
        """Send a prompt, compare the response with its first one, and return the tokens per second."""
        sampling = SamplingRequest(temperature=0.0, max_tokens=MAX_TOKENS, ignore_eos=True)
        messages = (("user", PROMPTS[prompt_index]),)
        output = await complete(self.router, Request(messages=messages, sampling=sampling, speculation=speculation))
        self.compare(prompt_index, output.tokens)
        return MAX_TOKENS / output.seconds

    def compare(self, prompt_index: int, tokens: list[int]) -> None:
        self.num_repeats += prompt_index in self.outputs
        self.num_changed += self.outputs.setdefault(prompt_index, tokens) != tokens

    async def serve(self, label: str, until: Callable[[], object], num_prompts: int = NUM_REPEATED_PROMPTS) -> None:
        """Send requests until the condition holds or ``TIMEOUT_S`` has passed, and print the throughput."""
        started = time.monotonic()
        before = self.router.snapshot().rounds

        async def client() -> None:
            while not until() and time.monotonic() < started + TIMEOUT_S:
                await self.send(next(self._counter) % num_prompts)

        await self.run_clients(label, client, NUM_CLIENTS)
        after = self.router.snapshot().rounds
        num_tokens = after.committed_tokens - before.committed_tokens
        throughput = num_tokens / (time.monotonic() - started)
        per_round = num_tokens / max(1, after.rounds - before.rounds)
        self.note(f"{label}: {throughput:.0f} tokens/s, {per_round:.2f} tokens per round")

    async def run_clients(self, label: str, client: Callable[[], Awaitable[None]], num_clients: int) -> None:
        with status_lines(lambda: f"{label}: {self.router.snapshot().rounds.rounds} rounds so far"):
            await asyncio.gather(*(client() for _ in range(num_clients)))

    async def replace_draft_worker(self, old: Child, checkpoint: Path, message: str) -> Child:
        new = await self.start_draft_worker(checkpoint)
        await old.stop(TIMEOUT_S)
        self.note(message)
        return new

    async def degrade(self, num_prompts: int = NUM_REPEATED_PROMPTS, **verifier_config: object) -> tuple[Child, Child]:
        """Start a cluster and degrade its drafter until the rule fires. Returns the verifier and the draft worker."""
        self.write_guardrails("1", rules=[RULE | {"reprobe_s": self.sizes.reprobe_s}])
        verifier, healthy = await asyncio.gather(
            self.start_verifier(**verifier_config), self.start_draft_worker(HEALTHY)
        )
        await self.connect()
        await self.serve("healthy", lambda: self.drafted_rounds.total() > self.sizes.baseline_rounds, num_prompts)
        checkpoint = write_degraded_drafter(self.folder / HEALTHY.name)
        degraded, _ = await asyncio.gather(
            self.replace_draft_worker(healthy, checkpoint, "the drafter's weights are now shuffled"),
            self.serve("until the rule fired", lambda: "fired" in self.events, num_prompts),
        )
        return verifier, degraded

    async def run_canary(self, version: str, candidate: str, incumbent: str) -> str:
        """Return promoted, rolled_back or undecided."""
        self.events.clear()
        canary = {"candidate": candidate, "incumbent": incumbent, "share": 0.5, "min_sessions": 10}
        self.write_guardrails(version, canaries=[canary])

        def outcome() -> str | None:
            return next((event for event in self.events if event in ("promoted", "rolled_back")), None)

        await self.serve("canary trial", outcome)
        return outcome() or "undecided"


@asynccontextmanager
async def open_testbed(sizes: Sizes) -> AsyncIterator[Testbed]:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = await stack.enter_async_context(await LocalRedisServer.start(max_bytes=1 << 26))
        bed = Testbed(folder, redis.url, stack, sizes)
        guardrail_monitor.log.setLevel(logging.INFO)
        guardrail_monitor.log.addHandler(bed)
        stack.callback(guardrail_monitor.log.removeHandler, bed)
        yield bed


async def check_drift(bed: Testbed) -> Bars:
    _, degraded = await bed.degrade()
    rounds_before = bed.drafted_rounds.total()
    pairs = [(await bed.send(index), await bed.send(index, OFF)) for index in range(bed.sizes.num_pairs)]
    rounds_while_off = bed.drafted_rounds.total() - rounds_before
    await bed.replace_draft_worker(degraded, HEALTHY, "the drafter is healthy again")
    await bed.serve("drafter off", lambda: "recovered" in bed.events)
    goal = bed.drafted_rounds.total() + bed.sizes.recovery_rounds
    await bed.serve("drafter on", lambda: bed.drafted_rounds.total() > goal)
    fired_after = bed.events.get("fired", [])
    fired_in_time = len(fired_after) == 1 and fired_after[0] <= MAX_ROUNDS_TO_FIRE
    relative_speed = stats.ratio(*zip(*pairs, strict=True))
    full_speed = stats.at_least("drafter off: throughput relative to plain decoding", relative_speed, 0.95)
    return {
        f"the rule fires once, within {MAX_ROUNDS_TO_FIRE} rounds: {fired_after}": fired_in_time,
        f"drafter off: full speed, and no round with drafts: {rounds_while_off}": full_speed and not rounds_while_off,
        "drafting resumes:": "recovered" in bed.events and bed.drafted_rounds.total() > goal,
    }


async def read_guardrails(web: httpx.AsyncClient, router: Child) -> dict[str, Any]:
    assert router.ready is not None
    response = await web.get(f"http://{router.ready.http}/internal/status")
    return dict(response.raise_for_status().json()["stats"]["guardrails"])


async def run_fleet_canary(
    bed: Testbed, web: httpx.AsyncClient, routers: list[Child], models: tuple[str, str], expected: str
) -> Bars:
    """Try the first model against the second, with traffic on all routers but the last, until all report a result."""
    candidate, incumbent = models
    canary = {"candidate": candidate, "incumbent": incumbent, "share": 0.5, "min_sessions": 10}
    bed.write_guardrails(expected, canaries=[canary])
    deadline = time.monotonic() + TIMEOUT_S
    first_seen: dict[str, float] = {}  # by router
    results: dict[str, str] = {}
    prompts = itertools.cycle(range(NUM_REPEATED_PROMPTS))

    async def watch(router: Child) -> None:
        while time.monotonic() < deadline:
            for status in (await read_guardrails(web, router))["canaries"]:
                if status["candidate"] == candidate and status["state"] != "running":
                    first_seen[router.address] = time.monotonic()
                    results[router.address] = status["state"]
                    bed.note(f"{router.address}: {candidate} {status['state']}: {status['message']}")
                    return
            await asyncio.sleep(POLL_S)

    async def send(router: Child) -> None:
        async with AsyncClient(router.address) as client:
            while not results and time.monotonic() < deadline:
                index = next(prompts)
                response = await client.generate(
                    messages=[{"role": "user", "content": PROMPTS[index]}],
                    temperature=0.0,
                    max_tokens=MAX_TOKENS,
                    ignore_eos=True,
                    speculation=Speculation("fixed", 2),  # each worker's default drafter
                )
                bed.compare(index, list(response.token_ids))

    with status_lines(lambda: f"canary trial: {bed.num_repeats + len(bed.outputs)} responses so far"):
        await asyncio.gather(*map(watch, routers), *map(send, routers[:-1]))
    states = list(results.values())
    spread_s = max(first_seen.values()) - min(first_seen.values()) if len(states) == len(routers) else math.inf
    return {
        f"{candidate} against {incumbent} is {expected} everywhere: {states}": states == [expected] * len(routers),
        f"the routers agree within {MAX_AGREEMENT_S:g} s: {spread_s:.2f} s": spread_s <= MAX_AGREEMENT_S,
    }


async def check_canary(bed: Testbed) -> Bars:
    bed.write_guardrails("1")
    _, _, ngram = await asyncio.gather(
        bed.start_verifier(), bed.start_draft_worker(HEALTHY), bed.start_plain_draft_worker("ngram")
    )
    routers = [await bed.start_router() for _ in range(NUM_ROUTERS)]
    async with httpx.AsyncClient(timeout=TIMEOUT_S, trust_env=False) as web:
        rollback = await run_fleet_canary(bed, web, routers, ("ngram", HEALTHY.name), "rolled_back")
        await ngram.stop(TIMEOUT_S)
        truncated = await bed.start_plain_draft_worker("model", "demo@layers=6")
        assert truncated.ready is not None
        promotion = await run_fleet_canary(bed, web, routers, (HEALTHY.name, truncated.ready.model_id), "promoted")
        before = await read_guardrails(web, routers[0])
        await asyncio.gather(*(router.stop(TIMEOUT_S) for router in routers))
        bed.write_guardrails("3", rules=[RULE | {"signal": "acceptanse"}])
        after = await read_guardrails(web, await bed.start_router())
    restored = after["refusal"] and (after["version"], after["canaries"]) == (before["version"], before["canaries"])
    return (
        {f"first trial: {bar}": met for bar, met in rollback.items()}
        | {f"second trial: {bar}": met for bar, met in promotion.items()}
        | {f"a new router refuses an invalid file and starts with {after['version']} and its result:": bool(restored)}
    )


async def check_loop(bed: Testbed) -> Bars:
    capture_folder = bed.folder / "captured"
    run_folder = bed.folder / "run"
    capture = {"folder": str(capture_folder), "tenants": ["*"], "layers": read_config(HEALTHY).target_layer_ids}
    verifier, _ = await bed.degrade(len(PROMPTS), capture=capture)
    await verifier.stop(TIMEOUT_S)  # seals the capture, and frees the cores for training
    cache_folders = [manifest.parent for manifest in capture_folder.glob("*/manifest.json")]
    caches = [TargetCache.open(folder) for folder in cache_folders]
    bars = {"the degraded drafter is turned off:": "fired" in bed.events} | capture_bars(caches, bed.outputs)
    bed.note("training on the captured traffic")
    num_steps = bed.sizes.training_steps
    options = [f"--cache={folder}" for folder in cache_folders]
    options += [f"--out={run_folder}", f"--init={HEALTHY}", f"--steps={num_steps}"]
    options += ["--learning-rate=1e-4", "--distillation=0", "--draft-vocab=10240"]
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "paceline.training", *options, stdout=sys.stderr
    )
    if exit_code := await process.wait():
        return bars | {f"training succeeds: exit code {exit_code}": False}
    bed.note("training finished")
    bars |= training_bars(run_folder, caches, num_steps)
    fine_tuned = (run_folder / "drafter").rename(bed.folder / "fine-tuned")
    await asyncio.gather(bed.start_verifier(fine_tuned), bed.start_draft_worker(fine_tuned))
    await asyncio.sleep(2)  # for the router to discover the new workers
    outcome = await bed.run_canary("2", fine_tuned.name, HEALTHY.name)  # the degraded drafter serves under that name
    return bars | {f"the new checkpoint replaces the degraded drafter: {outcome}": outcome == "promoted"}


def capture_bars(caches: list[TargetCache], outputs: dict[int, list[int]]) -> Bars:
    """A sample lacks the last token of its response, which has no hidden state."""
    samples = [cache[index] for cache in caches for index in range(len(cache))]
    served = [tokens[:-1] for tokens in outputs.values()]
    num_served = sum(sample.input_ids[sample.loss_mask.astype(bool)].tolist() in served for sample in samples)
    return {f"captured samples are served responses: {num_served} of {len(samples)}": 0 < num_served == len(samples)}


def training_bars(run_folder: Path, caches: list[TargetCache], num_steps: int) -> Bars:
    steps = [json.loads(line) for line in (run_folder / training_state.LOG_FILE).read_text().splitlines()]
    num_trained = sum(step["rows"] > 0 for step in steps)
    read_capture = num_trained == num_steps and training_state.load(run_folder).caches == list(map(len, caches))
    before = read_tensors(HEALTHY)
    after = {name: tensor for name, tensor in read_tensors(run_folder / "drafter").items() if tensor.dim() == 2}
    # Rounded like the new checkpoint, the initial weights would be equal to it if training had updated nothing.
    num_changed = sum(not torch.equal(before[name].to(tensor.dtype), tensor) for name, tensor in after.items())
    return {
        f"every training step read captured tokens: {num_trained} of {num_steps}": read_capture,
        f"training changed the weights: {num_changed} of {len(after)} matrices": num_changed > 0,
    }


async def check_calm(bed: Testbed, min_rounds: int) -> Bars:
    bed.write_guardrails("1", rules=[RULE | {"action": "alert", "reprobe_s": 1}])
    await asyncio.gather(bed.start_verifier(), bed.start_draft_worker(HEALTHY))
    await bed.connect()
    seeds = itertools.count()
    speculation = fixed("dspark", 1)  # the rule looks only at the first draft token

    async def client() -> None:
        while bed.drafted_rounds.total() < min_rounds:
            seed = next(seeds)
            sampling = SamplingRequest(temperature=(0.0, 0.7, 1.0)[seed % 3], seed=seed, max_tokens=128)
            messages = (("user", PROMPTS[seed % len(PROMPTS)]),)
            await complete(bed.router, Request(messages=messages, sampling=sampling, speculation=speculation))

    await bed.run_clients("calm", client, 16)
    num_alarms = len(bed.events.get("fired", ()))
    num_rounds = bed.drafted_rounds.total()
    # Without the "loaded" event, a count of zero could mean that no decision reaches this process's handler.
    met = "loaded" in bed.events and num_rounds > 0 and num_alarms <= 1
    return {f"at most one alarm in {num_rounds} rounds of {next(seeds)} responses: {num_alarms}": met}


def check_rule(num_requests: int, num_trials: int) -> Bars:
    book = shipped_drift_rule()
    seeds = itertools.count(FIRST_SEED)
    bars = {}
    for replicas in (1, NUM_ROUTERS):
        steady = Fleet(book, next(seeds), replicas=replicas)
        with progress("steady traffic", 100) as done:
            for percent in range(1, 101):
                steady.run(num_requests * percent // 100 - steady.num_requests)
                done()
        false_alarms, delays = steady.num_alarms, []
        for seed in itertools.islice(seeds, num_trials):
            fleet = Fleet(book, seed, replicas=replicas)
            fleet.run(HEALTHY_REQUESTS)
            false_alarms += fleet.num_alarms
            delays.append(fleet.run(10 * MAX_REQUESTS_TO_FIRE, factor=0.5, until_alarm=True))
        total = steady.num_requests + num_trials * HEALTHY_REQUESTS
        summary = f"median {statistics.median(delays):g}, worst {max(delays)} in {num_trials} trials"
        bars[f"replicas {replicas}: no false alarm in {total} requests: {false_alarms}"] = false_alarms == 0
        bars[f"replicas {replicas}: halved acceptance is caught within {MAX_REQUESTS_TO_FIRE} requests: {summary}"] = (
            max(delays) <= MAX_REQUESTS_TO_FIRE
        )
    return bars


async def run_part(part: str, arguments: Namespace) -> bool:
    print(f"--- {part}")
    if part == "rule":
        return stats.bars(check_rule(arguments.requests, num_trials=5 if arguments.quick else 50))
    async with open_testbed(QUICK if arguments.quick else FULL) as bed:
        if part == "calm":
            bars = await check_calm(bed, arguments.rounds)
        else:
            bars = await {"drift": check_drift, "canary": check_canary, "loop": check_loop}[part](bed)
            unchanged = bed.num_repeats > 0 and bed.num_changed == 0
            bars[f"no repeated response changed: {bed.num_changed} of {bed.num_repeats}"] = unchanged
    return stats.bars(bars)


def main() -> int:
    parts = ("drift", "canary", "loop", "calm", "rule")
    options = base_parser(__doc__)
    options.add_argument("--only", choices=parts, action="append", help="run only this part; may be repeated")
    options.add_argument(
        "--rounds",
        type=int,
        default=SampleSize(100_000, quick=600),
        help="minimum number of rounds in calm (default: %(default)s)",
    )
    options.add_argument(
        "--requests",
        type=int,
        default=SampleSize(100_000, quick=2000),
        help="number of steady requests in rule (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        met = [asyncio.run(run_part(part, arguments)) for part in arguments.only or parts]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
