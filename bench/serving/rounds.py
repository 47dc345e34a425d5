"""What a session's round costs a router: where the time goes, and beside another commit's.

A cluster whose engines are tables, so that steps cost next to nothing; 64 and 256 sessions at once, K fixed at 4,
telemetry off. Counted is the CPU time of the replica that runs the rounds, which one core gives it: what it spends on a
round of one session, clients' streams included, and how many it could run a second. With ``--against FOLDER``, a
checkout of another commit, the two take turns. Clients want their answers whole, as ``generate`` does, or streamed,
which takes a message for every round.

The parts of this checkout's are measured by themselves: the core (``rounds``), given workers that answer at once; the
mapping of its messages to protobuf and back, the bytes included; and a bare gRPC server that sends as many clients a
message of the same size each. What is left is asyncio's, gRPC's to the workers, and the router's around the core.

The bars: 2.5 times the other commit's rounds a second for whole answers, at both sizes; a tenth of its CPU for the
payoff; and with a real model no fewer tokens a second. Streamed answers and the mapping are printed beside them:
they fall short of what was aimed at, 2.5 times and a quarter, and ``--check`` doesn't hold them to it.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import grpc
import httpx
import psutil
from paceline.engine.loader import resolver
from paceline.rounds.actions import RoundObserver
from paceline.rounds.policy import RoundPolicy
from paceline.rounds.rounds import Rounds
from paceline.rounds.session import SessionSpec
from paceline.rounds.workers import Workers
from paceline.router.grpc.wire import to_response
from paceline.types import wire
from paceline.types.messages import (
    DraftResult,
    DraftTask,
    Proposal,
    StepReport,
    Timing,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.types.requests import Committed
from paceline.types.workers import DrafterInfo, DraftInfo, Side, VerifierInfo
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import verifier_pb2 as verifier
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, parser
from bench.lib.report import benchmark_run
from bench.serving import peers
from bench.serving.start import HERE, environment_of, running

ENGINES = ("--model", "fake:step_ms=1,eos=0", "--draft-model", "fake:quality=0.8,eos=0")
SESSIONS = (64, 256)
ROUNDS = 10_000  # of all sessions together, about
TOKENS_PER_ROUND = 1.2  # with these engines
K = 4
ANSWER_TOKENS = 48
BAR, PAYOFF_BAR = 2.5, 0.1
VERIFIER, DRAFTER = "verifier", "drafter"  # addresses of workers that are none
METHOD = "/bench.Bare/Read"
T = TypeVar("T")


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--against", type=Path, metavar="FOLDER", help="a checkout of another commit")
    options.add_argument("--repeats", type=int, default=stats.MIN_REPEATS, help="of each (default: %(default)s)")
    options.add_argument(
        "--sessions", type=int, action="append", help=f"at once; may be repeated (default: {SESSIONS})"
    )
    with benchmark_run(options) as arguments:
        trees = {"this": HERE} | ({"the other": arguments.against.resolve()} if arguments.against else {})
        met = True
        for sessions in arguments.sessions or SESSIONS:
            met &= compared(trees, sessions, arguments.repeats)
        if arguments.against:
            met &= leaner(trees, arguments.repeats)
            met &= no_slower(trees, arguments)
    return 0 if met or not arguments.check else 1


def compared(trees: dict[str, Path], sessions: int, repeats: int) -> bool:
    """Print what a round costs with so many sessions; whether the bar is met, if there is another commit."""
    costs: dict[str, list[float]] = {name: [] for name in trees}
    streamed: list[float] = []
    parts: dict[str, list[float]] = {"core": [], "mapping": [], "a message to its client by bare gRPC": []}
    with ExitStack() as clusters:
        places = {name: clusters.enter_context(running(tree, options_of(tree)))[1] for name, tree in trees.items()}
        for number in range(repeats + 1):
            for name, addresses in places.items():
                cost = asyncio.run(measured(addresses["grpc"], sessions))
                if number:  # the first warms up
                    costs[name].append(cost)
            if number:
                streamed.append(asyncio.run(measured(places["this"]["grpc"], sessions, streamed=True)))
                loop = Loop(sessions)
                loop.run(ROUNDS // sessions)
                parts["core"].append(loop.seconds / loop.rounds)
                parts["mapping"].append(mapping_seconds(loop))
                parts["a message to its client by bare gRPC"].append(asyncio.run(bare(sessions, loop.response())))
        messages = messages_per_step(places["this"]["http"])
    print(f"{sessions} sessions: {messages:.2f} messages a step", flush=True)
    for name, seen in (costs | {"this, streamed": streamed}).items():
        per_second = [1 / each for each in seen]
        print(f"{name}, {sessions} sessions: {micros(seen)} µs of the router's CPU for a round of one, "
              f"{stats.spread(per_second)} a second and core", flush=True)  # fmt: skip
    print("of these, measured by themselves: " + ", ".join(f"{name} {micros(seen)} µs" for name, seen in parts.items()))
    if len(costs) == 1:
        return True
    over = stats.ratio(costs["the other"], streamed)
    print(f"{sessions} sessions, rounds per core, this streamed / the other: {over}")
    faster = stats.ratio(costs["the other"], costs["this"])
    return stats.at_least(f"{sessions} sessions, rounds per core, this / the other", faster, BAR)


def leaner(trees: dict[str, Path], repeats: int) -> bool:
    """Print what payoff and mapping take in both checkouts, in turn; whether the payoff meets its bar."""
    command = [sys.executable, "-P", str(HERE / "bench/serving/rounds_parts.py")]
    turns = [
        [json.loads(subprocess.check_output(command, env=environment_of(tree))) for tree in trees.values()]
        for _ in range(repeats)
    ]
    ratios = {}
    for part in ("payoff", "mapping"):
        this, other = ([each[part] for each in seen] for seen in zip(*turns, strict=True))
        ratios[part] = stats.ratio(this, other)
        print(f"{part} of a round, in all processes: {micros(this)} µs, the other {micros(other)} µs: {ratios[part]}")
    return stats.at_most("payoff, this / the other", ratios["payoff"], PAYOFF_BAR)


def options_of(tree: Path) -> list[str]:
    """Of a checkout's ``paceline up``. One from before there were metrics knows no setting for them."""
    counts = (tree / "services/paceline/telemetry/metrics.py").exists()
    return [*ENGINES, "--set", LONG_DRAFT_DEADLINE, *(("--set", "router.telemetry.metrics=false") if counts else ())]


def micros(seconds: Sequence[float]) -> str:
    """Their spread."""
    return str(stats.spread([1e6 * each for each in seconds]))


async def measured(address: str, sessions: int, *, streamed: bool = False) -> float:
    """CPU seconds of the router for a round of one session, while so many are answered at once."""
    router, tokens = replica(address), int(TOKENS_PER_ROUND * ROUNDS / sessions)
    drafted = Speculation(mode="fixed", max_draft_tokens=K)
    async with AsyncClient(address) as client:

        async def answer(prompt: str) -> Generation:
            if not streamed:
                return await client.generate(prompt, max_tokens=tokens, speculation=drafted)
            async with client.stream(prompt, max_tokens=tokens, speculation=drafted) as stream:
                return await stream.result()

        before = sum(router.cpu_times()[:2])
        answers = await asyncio.gather(*(answer(f"{number} ") for number in range(sessions)))
        spent = sum(router.cpu_times()[:2]) - before
    return float(spent) / sum(answer.speculation.rounds for answer in answers)


def replica(address: str) -> psutil.Process:
    """The process that listens at an address."""
    port = int(address.rpartition(":")[2])
    listening = {each.pid for each in psutil.net_connections("tcp") if each.laddr and each.laddr.port == port
                 and each.status == psutil.CONN_LISTEN}  # fmt: skip
    (pid,) = listening
    return psutil.Process(pid)


def messages_per_step(http: str) -> float:
    """Messages between the router and all workers, over the steps it heard of."""
    links = {each["side"]: each["link"] for each in httpx.get(f"{http}/internal/status").json()["stats"]["workers"]}
    messages = sum(link["messages_sent"] + link["messages_received"] for link in links.values())
    return float(messages / links[Side.VERIFIER.value]["messages_received"])


# With a model ---------------------------------------------------------------------------------------------------------


def no_slower(trees: dict[str, Path], arguments: Namespace) -> bool:
    """Print how fast both checkouts decode with the same weights, in turn; whether this one is no slower."""
    asked = ["--model", str(resolver.fetch(arguments.model)), "--threads", str(arguments.threads)]
    met = True
    with ExitStack() as clusters:
        addresses = [clusters.enter_context(running(tree, asked))[1]["grpc"] for tree in trees.values()]
        for sessions in (1, 16):
            pairs = [[asyncio.run(speed(each, sessions)) for each in addresses] for _ in range(1 + arguments.repeats)]
            over = stats.ratio(*zip(*pairs[1:], strict=True))  # the first warms up
            met &= stats.at_least(f"{arguments.model}, {sessions} at once, tokens/s, this / the other", over, 1.0)
    return met


async def speed(address: str, sessions: int) -> float:
    """Tokens a second of so many plain answers at once. Their prompts are too short for anything to be kept of them."""
    async with AsyncClient(address) as client:
        return await peers.ours(client, ANSWER_TOKENS, [[1000 + number] for number in range(sessions)])


# The core, and the mapping of what it says ----------------------------------------------------------------------------


@dataclass(slots=True)
class Loop:
    """Rounds between workers that answer at once, and what they took."""

    sessions: int
    observers: Sequence[RoundObserver] = ()
    seconds: float = 0.0  # spent in the core
    rounds: int = 0  # of one session
    core: Rounds = field(init=False)
    questions: list[DraftTask] = field(default_factory=list)  # of the last round, as all that follows
    proposals: list[DraftResult] = field(default_factory=list)
    tasks: list[VerifyTask] = field(default_factory=list)
    verdicts: list[VerifyResult] = field(default_factory=list)
    committed: list[Committed] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.core = Rounds(
            RoundPolicy(cohorts=1),
            Workers(draft_deadline_s=1.0, breaker_max_s=1.0),
            observers=self.observers,
            traced=False,
        )
        target = VerifierInfo("v", "m", "f", "c", vocab_size=1000, context_length=1 << 20, tokenizer_fingerprint="")
        self.core.verifier_up(VERIFIER, target, "r.1", 0.0)
        self.core.draft_worker_up(DRAFTER, DraftInfo("d", (DrafterInfo("ngram"),), "ngram"), "r.2", 0.0)
        wanted = SpeculationParams(SpeculationMode.FIXED, K)
        for number in range(self.sessions):
            spec = SessionSpec(f"s-{number:032}", (1, 2, 3), SamplingParams(max_tokens=1 << 19), wanted)
            self.core.submit(spec, target, 0.0)
        for call in self.core.take_actions().opens:
            self.core.opened(call, "v" if call.side is Side.VERIFIER else "d", 0.0)

    def run(self, cycles: int) -> None:
        """So many rounds of every session."""
        now = 0.0
        while self.rounds < cycles * self.sessions:
            now += 0.001
            ready = self._timed(self.core.take_actions)
            self.committed = [event for _, event in ready.events if isinstance(event, Committed)] or self.committed
            if ready.drafts:
                self.questions = ready.drafts[DRAFTER]
                self.proposals = [
                    DraftResult(each.fence, Proposal((5, 6, 7, 8), "ngram", "copies"), Timing(1, 2, 3))
                    for each in self.questions
                ]
                self._timed(lambda: self.core.on_drafts(DRAFTER, self.proposals, now))  # noqa: B023 - called at once
            elif ready.verifies:
                self.tasks = ready.verifies[VERIFIER]
                self.verdicts = [VerifyResult(each.fence, _verdict(each), Timing(1, 2, 3)) for each in self.tasks]
                step = StepReport(1, len(self.tasks), 5 * len(self.tasks), 1000)
                self._timed(lambda: self.core.on_verdicts(VERIFIER, self.verdicts, step, now))  # noqa: B023 - as above
                self.rounds += len(self.tasks)
            else:
                self._timed(lambda: self.core.tick(now))  # noqa: B023 - as above

    def response(self) -> bytes:
        """What a client is told of a round."""
        return to_response(self.committed[0]).SerializeToString()

    def _timed(self, work: Callable[[], T]) -> T:
        started = time.perf_counter()
        try:
            return work()
        finally:
            self.seconds += time.perf_counter() - started


def _verdict(task: VerifyTask) -> Verdict:
    """Two drafts accepted, if there are any."""
    if not task.proposal.tokens:
        return Verdict((9,), (TokenSource.TARGET_ONLY,), 0, 0, "a", verifier_model_id="m")
    sources = (TokenSource.ACCEPTED, TokenSource.ACCEPTED, TokenSource.CORRECTED)
    return Verdict((5, 6, 9), sources, K, 2, "a b c", verifier_model_id="m")


def mapping_seconds(loop: Loop) -> float:
    """To put one session's round into messages and read it from them, as the router does."""
    proposals = [wire.to_draft_result(each).SerializeToString() for each in loop.proposals]
    verdicts = [wire.to_verify_result(each).SerializeToString() for each in loop.verdicts]
    cycles = max(1, ROUNDS // loop.sessions // 4)
    started = time.perf_counter()
    for _ in range(cycles):
        wire.to_draft_batch("r", loop.questions).SerializeToString()
        wire.to_verify_batch("r", loop.tasks).SerializeToString()
        for data in proposals:
            wire.from_draft_result(draft.DraftResult.FromString(data))
        for data in verdicts:
            wire.from_verify_result(verifier.VerifyResult.FromString(data))
        for event in loop.committed:
            to_response(event).SerializeToString()
    return (time.perf_counter() - started) / cycles / loop.sessions


# gRPC alone -----------------------------------------------------------------------------------------------------------


async def bare(clients: int, message: bytes) -> float:
    """CPU seconds of a server that sends a message to each of so many clients, all of them again and again."""
    cycles = max(2, ROUNDS // clients)
    begun_by, everybody = 0, asyncio.Event()
    spent = 0.0

    async def answer(request: bytes, context: Any) -> AsyncIterator[bytes]:
        nonlocal begun_by, spent
        begun_by += 1
        if begun_by == clients:
            spent = -time.process_time()
            everybody.set()
        await everybody.wait()
        for _ in range(cycles):
            yield message
            await asyncio.sleep(0)

    server = grpc.aio.server()
    handler: Any = grpc.unary_stream_rpc_method_handler(answer)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(METHOD.split("/")[1], {"Read": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    command = [sys.executable, "-m", "bench.serving.rounds", "--read", str(port), str(clients)]
    reader = await asyncio.create_subprocess_exec(*command, cwd=HERE, stdout=subprocess.DEVNULL)
    try:
        if await reader.wait():
            raise RuntimeError(f"the clients ended with {reader.returncode}")
        spent += time.process_time()
    finally:
        await server.stop(None)
    return spent / cycles / clients


async def read(port: int, clients: int) -> None:
    """The clients of ``bare``."""
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:

        async def one() -> None:
            call: Any = channel.unary_stream(METHOD)
            async for _ in call(b""):
                pass

        await asyncio.gather(*(one() for _ in range(clients)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--read"]:
        asyncio.run(read(*map(int, sys.argv[2:])))
    else:
        sys.exit(main())
