"""Do guardrails notice a drafter that goes wrong, and only that? The demo model and its drafter, in real processes.

**drift**: while clients are answered, the draft worker is replaced by one whose weights are noise, and later by a sound
one. The rule must fire within 200 rounds of the noise; while the drafter is off, tokens come as fast as in plain
decoding (0.95, paired); restored, it comes back; no token changes.

**canary**: one of noise beside the sound drafter is rolled back; the sound one beside noise is promoted.

**loop**: the drafter turns to noise and is turned off; a new one is trained, from the last sound checkpoint, on what
was captured of the traffic; as a canary it is promoted.

**calm**: at most one alarm in 100,000 rounds of mixed prompts, greedy and sampled. It takes a quarter of an hour.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import torch
from paceline.config.router import RouterConfig
from paceline.drafters.hidden.checkpoint import read_config
from paceline.local.child import Child, ProcessSpec
from paceline.local.spec import SHIPPED
from paceline.redis_client.local_server import LocalRedisServer
from paceline.router.router import Router
from paceline.types.facts import RoundFact
from paceline.types.params import SpeculationParams
from paceline.types.requests import Request, SamplingRequest
from safetensors.torch import load_file, save_file

from bench.lib import stats
from bench.lib.arguments import base_parser, mixed
from bench.lib.harness import OFF, complete, fixed
from bench.lib.report import benchmark_run

SOUND = SHIPPED["demo"]
RULE = {"name": "drift", "signal": "drift", "limit": 0.1, "window": 200, "action": "off", "reprobe_s": 40}
DRAFTED, CLIENTS, TOKENS = fixed("dspark", 2), 3, 32
PROMPTS = mixed(70)
FIRES_WITHIN, PATIENCE_S = 200, 300.0


def noise(folder: Path) -> Path:
    """The shipped drafter with its weights shuffled, but for the projector, which verifiers hold."""
    tensors, chance = load_file(SOUND / "model.safetensors"), torch.Generator().manual_seed(1)
    for name, each in tensors.items():
        if name.startswith(("layers.", "markov_head.")):
            tensors[name] = each.flatten()[torch.randperm(each.numel(), generator=chance)].view_as(each)
    shutil.copytree(SOUND, folder)
    save_file(tensors, folder / "model.safetensors")
    return folder


class Stage(logging.Handler):
    """Workers that can be replaced, a router in this process, and a timeline with what its guardrails log."""

    router: Router

    def __init__(self, folder: Path, redis: str, stack: AsyncExitStack) -> None:
        super().__init__()
        self.folder, self.differing = folder, 0
        self.rounds: Counter[str] = Counter()  # with drafts, by their weights
        self.events: dict[str, list[int]] = {}  # and the rounds of the newest weights by then
        self._registry, self._stack, self._began = {"redis": redis}, stack, time.monotonic()
        self._numbers, self._known = itertools.count(), dict[int, list[int]]()

    def say(self, words: str) -> None:
        print(f"{time.monotonic() - self._began:5.0f} s  {words}", flush=True)

    def emit(self, record: logging.LogRecord) -> None:
        self.say(words := record.getMessage())
        self.events.setdefault(words.split()[1].rstrip(":"), []).append([0, *self.rounds.values()][-1])

    def rules(self, version: str, **book: object) -> None:
        (self.folder / "guardrails").write_text(json.dumps({"version": version, **book}))

    async def verifier(self, *projectors: Path, **more: object) -> Child:
        return await self._start("verifier", projectors=[str(each) for each in (SOUND, *projectors)], **more)

    async def drafter(self, checkpoint: Path) -> Child:
        hidden = {"checkpoint": str(checkpoint), "target": "demo"}
        return await self._start("draft", engine=None, drafters=["dspark"], default_drafter="dspark", hidden=hidden)

    async def _start(self, service: str, **config: Any) -> Child:
        path = self.folder / f"{service}-{next(self._numbers)}.yaml"
        path.write_text(json.dumps(config | {"registry": self._registry}))
        spec = ProcessSpec(service, ("-m", f"paceline.{service}", "--config", str(path)))
        child = Child(spec, path.with_suffix(".log"), lambda *_: None)
        self._stack.push_async_callback(child.stop, 0)
        await child.start()
        return child

    async def connect(self) -> None:
        config = {"registry": self._registry, "guardrails_file": f"{self.folder}/guardrails", "draft_deadline_ms": 1000}
        self.router = await Router.connect(RouterConfig.model_validate(config), on_round=self._count)
        self._stack.push_async_callback(self.router.close)

    def _count(self, fact: RoundFact) -> None:
        if fact.committed is not None and fact.committed.drafted:
            self.rounds[fact.pairing.draft_fingerprint] += 1

    async def ask(self, number: int, speculation: SpeculationParams = DRAFTED, *, of: int = 15) -> float:
        """One of so many prompts, whose answer must be as ever; its tokens a second."""
        sampling = SamplingRequest(temperature=0.0, max_tokens=TOKENS, ignore_eos=True)
        chat = (("user", PROMPTS[number % of]),)
        got = await complete(self.router, Request(messages=chat, sampling=sampling, speculation=speculation))
        self.differing += self._known.setdefault(number % of, got.tokens) != got.tokens
        return TOKENS / got.seconds

    async def serve(self, words: str, until: Callable[[], object], *, of: int = 15) -> None:
        """Clients ask until something holds, or PATIENCE_S have passed."""
        began, before = time.monotonic(), self.router.snapshot().rounds

        async def client() -> None:
            while not until() and time.monotonic() < began + PATIENCE_S:
                await self.ask(next(self._numbers), of=of)

        await asyncio.gather(*(client() for _ in range(CLIENTS)))
        after = self.router.snapshot().rounds
        tokens, rounds = after.committed_tokens - before.committed_tokens, after.rounds - before.rounds
        self.say(f"{words}: {tokens / (time.monotonic() - began):.0f} tokens/s, {tokens / max(1, rounds):.2f} a round")

    async def replace(self, old: Child, checkpoint: Path, words: str) -> Child:
        new = await self.drafter(checkpoint)
        await old.stop(PATIENCE_S)
        self.say(words)
        return new

    async def go_wrong(self, *, of: int = 15, **verifier: object) -> tuple[Child, Child]:
        """From the start until the rule has fired; the verifier, and the draft worker of noise."""
        self.rules("1", rules=[RULE])
        serving, sound = await asyncio.gather(self.verifier(**verifier), self.drafter(SOUND))
        await self.connect()
        await self.serve("sound", lambda: self.rounds.total() > 400, of=of)
        swap = self.replace(sound, noise(self.folder / SOUND.name), "the drafter's weights are noise")
        wrong, _ = await asyncio.gather(swap, self.serve("meanwhile", lambda: "fired" in self.events, of=of))
        return serving, wrong

    async def trial(self, version: str, candidate: str, incumbent: str) -> str:
        """How it ends."""
        self.events.clear()
        self.rules(
            version, canaries=[{"candidate": candidate, "incumbent": incumbent, "share": 0.5, "min_sessions": 10}]
        )
        await self.serve("both", lambda: self.events.keys() - {"loaded", "probing"})
        return list(self.events)[-1]


@asynccontextmanager
async def staged() -> AsyncIterator[Stage]:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stage = Stage(
            folder, (await stack.enter_async_context(await LocalRedisServer.start(max_bytes=1 << 26))).url, stack
        )
        log = logging.getLogger("paceline.router.guardrail_monitor")
        log.setLevel(logging.INFO)
        log.addHandler(stage)
        stack.callback(log.removeHandler, stage)
        yield stage


async def drift(stage: Stage) -> dict[str, bool]:
    _, wrong = await stage.go_wrong()
    drafted = stage.rounds.total()
    pairs = [(await stage.ask(number), await stage.ask(number, OFF)) for number in range(8)]
    off, drafted = stats.ratio(*zip(*pairs, strict=True)), stage.rounds.total() - drafted
    await stage.replace(wrong, SOUND, "they are sound again")
    await stage.serve("off", lambda: "recovered" in stage.events)
    enough = stage.rounds.total() + 150
    await stage.serve("back", lambda: stage.rounds.total() > enough)
    fired = stage.events.get("fired", [])
    full_speed = stats.at_least("off: tokens/s over plain decoding's", off, 0.95)
    return {
        f"fires once, within {FIRES_WITHIN} rounds: {fired}": len(fired) == 1 and fired[0] <= FIRES_WITHIN,
        f"off: at that speed, and no round with drafts: {drafted}": full_speed and not drafted,
        "comes back:": "recovered" in stage.events and stage.rounds.total() > enough,
    }


async def canary(stage: Stage) -> dict[str, bool]:
    stage.rules("1")
    await asyncio.gather(stage.verifier(), stage.drafter(SOUND), stage.drafter(noise(stage.folder / "noise")))
    await stage.connect()
    worse, better = await stage.trial("2", "noise", SOUND.name), await stage.trial("3", SOUND.name, "noise")
    return {f"the worse one: {worse}": worse == "rolled_back", f"the better one: {better}": better == "promoted"}


async def loop(stage: Stage) -> dict[str, bool]:
    captured, new = stage.folder / "captured", stage.folder / "retrained"
    layers = read_config(SOUND).target_layer_ids
    verifier, _ = await stage.go_wrong(
        of=len(PROMPTS), capture={"folder": str(captured), "tenants": ["*"], "layers": layers}
    )
    await verifier.stop(PATIENCE_S)  # seals what it has captured, and leaves the cores to the training
    caches = [f"--cache={each.parent}" for each in captured.glob("*/manifest.json")]
    recipe = f"--init={SOUND} --steps=8 --learning-rate=1e-4 --distillation=0 --draft-vocab=10240".split()
    stage.say("paceline train, on what was captured")
    training = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "paceline.training", *caches, f"--out={stage.folder}/run", *recipe, stdout=sys.stderr
    )
    if await training.wait():
        return {"training ends well:": False}
    (stage.folder / "run/drafter").rename(new)
    await asyncio.gather(stage.verifier(new), stage.drafter(new))
    await asyncio.sleep(2)  # in which a router sees who has joined
    ended = await stage.trial("2", new.name, SOUND.name)
    return {f"the retrained one: {ended}": ended == "promoted"}


async def calm(stage: Stage, rounds: int) -> dict[str, bool]:
    stage.rules("1", rules=[RULE | {"action": "alert", "reprobe_s": 1}])
    await asyncio.gather(stage.verifier(), stage.drafter(SOUND))
    await stage.connect()
    seeds, first = itertools.count(), fixed("dspark", 1)  # the rule looks at no other draft

    async def client() -> None:
        while stage.rounds.total() < rounds:
            seed = next(seeds)
            sampling = SamplingRequest(temperature=(0.0, 0.7, 1.0)[seed % 3], seed=seed, max_tokens=128)
            chat = (("user", PROMPTS[seed % len(PROMPTS)]),)
            await complete(stage.router, Request(messages=chat, sampling=sampling, speculation=first))

    await asyncio.gather(*(client() for _ in range(16)))
    alarms = len(stage.events.get("fired", ()))
    total = stage.rounds.total()
    return {f"at most one alarm in {total} rounds of {next(seeds)} answers: {alarms}": total > 0 and alarms <= 1}


async def shown(part: str, rounds: int) -> bool:
    print(f"--- {part}")
    async with staged() as stage:
        if part == "calm":
            bars = await calm(stage, rounds)
        else:
            bars = await {"drift": drift, "canary": canary, "loop": loop}[part](stage)
            bars[f"answers that changed: {stage.differing}"] = not stage.differing
    return stats.bars(bars)


def main() -> int:
    options, parts = base_parser(__doc__), ("drift", "canary", "loop", "calm")
    options.add_argument("--only", choices=parts, action="append", help="some parts; may be repeated")
    options.add_argument("--rounds", type=int, default=100_000, help="of calm (default: %(default)s)")
    with benchmark_run(options) as arguments:
        met = [asyncio.run(shown(part, arguments.rounds)) for part in arguments.only or parts]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
