"""One conversation of an agent with a real model, across a restart of the cluster."""

import asyncio
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import httpx

from tests.acceptance.agents import guide
from tests.acceptance.agents.programs import SOURCE_FILE, Agent
from tests.acceptance.agents.recorder import Exchange, recording, save
from tests.acceptance.agents.reuse import REPORTING_FIELDS, Reuse, cached_share, measure_reuse
from tests.acceptance.agents.workspace import Workspace
from tests.acceptance.status_lines import status_lines
from tests.e2e.programs import up

MIN_CACHED_SHARE = 0.95
FIRST_TURN_FACTOR = 3
"""The first turn also prefills the agent's instructions, so it may take this many times as long."""
_TEST_DEADLINE_S = 10


@dataclass(frozen=True, slots=True)
class Task:
    text: str
    test: str
    """An expression that is true once the task is solved."""


TASKS = (
    Task(f"Read {SOURCE_FILE}, then edit it: total must return sum(times), without the + 1.", "total([3, 5]) == 8"),
    Task(f"Edit {SOURCE_FILE}: add a function fastest(times) that returns the minimum.", "fastest([5, 3, 7]) == 3"),
    Task(f"Edit {SOURCE_FILE}: add a function slowest(times) that returns the maximum.", "slowest([5, 7, 3]) == 7"),
)
TASK_AFTER_RESTART = Task(f"Edit {SOURCE_FILE}: add a function mean(times) that returns the mean.", "mean([3, 5]) == 4")


@dataclass(frozen=True, slots=True)
class Options:
    model: str
    settings: Sequence[str]
    """For ``paceline up --set``."""
    reasoning_effort: str
    turn_deadline_s: float
    requests_folder: Path | None


@dataclass(frozen=True, slots=True)
class Turn:
    name: str
    duration_s: float
    error: str
    is_solved: bool
    requests: Sequence[Reuse]

    @property
    def is_cached(self) -> bool:
        """The first request also counts alone, because after a restart only it reads the disk tier."""
        return min(cached_share(self.requests[:1]), cached_share(self.requests)) >= MIN_CACHED_SHARE

    def __str__(self) -> str:
        outcome = "solved" if self.is_solved else "not solved"
        failure = f", FAILED: {self.error}" if self.error else ""
        lines = [
            f"\n{self.name}: {self.duration_s:.0f} s, task {outcome}{failure}",
            f"{'request':>9}{'prompt':>9}{'unchanged':>11}{'cached':>9}{'share':>9}{'output':>9}",
        ]
        for number, request in enumerate(self.requests, 1):
            share = f"{cached_share([request]):.1%}" if request.unchanged_tokens else "-"
            lines.append(
                f"{number:9}{request.prompt_tokens:9}{request.unchanged_tokens:11}{request.cached_tokens:9}"
                f"{share:>9}{request.output_tokens:9}"
            )
        return "\n".join(lines)


def is_solved(task: Task, source: Path) -> bool:
    program = f"{source.read_text(errors='replace') if source.exists() else ''}\nassert {task.test}"
    command = (sys.executable, "-I", "-c", program)
    try:
        subprocess.run(command, cwd=source.parent, env={}, capture_output=True, timeout=_TEST_DEADLINE_S, check=True)
    except subprocess.SubprocessError:
        return False
    return True


class _Conversation:
    def __init__(self, agent: Agent, options: Options, scratch: Path) -> None:
        self.turns: list[Turn] = []
        self.exchanges: list[Exchange] = []
        self._agent = agent
        self._options = options
        self._scratch = scratch

    @asynccontextmanager
    async def cluster(self) -> AsyncIterator[str]:
        """Run ``paceline up``, always with the same cache folder, and yield its URL. Stop it as a user would."""
        settings = (f"--set={setting}" for setting in (*guide.server_settings(), *self._options.settings))
        started_s = time.monotonic()
        async with up(self._scratch / "up", "--model", self._options.model, "--no-measure", *settings) as cluster:
            print(f"\nthe cluster started in {time.monotonic() - started_s:.0f} s", flush=True)
            yield cluster.http
            cluster.send_signal(signal.SIGINT)
            await cluster.wait()

    async def workspace(self, url: str) -> Workspace:
        async with httpx.AsyncClient(base_url=url, trust_env=False) as http:
            (card,) = (await http.get("/v1/models")).raise_for_status().json()["data"]
        configuration = guide.configuration(self._agent.title, card["id"])
        environment = {**configuration.environment, **self._agent.real_model_environment}
        return Workspace(self._scratch / "agent", self._agent, replace(configuration, environment=environment))

    async def take_turn(self, workspace: Workspace, url: str, task: Task, note: str = "") -> None:
        name = f"turn {len(self.turns) + 1}{note}"
        deadline_s = self._options.turn_deadline_s * (1 if self.turns else FIRST_TURN_FACTOR)
        added_fields = REPORTING_FIELDS | {"reasoning_effort": self._options.reasoning_effort}
        async with recording(url, guide.PORT, added_fields) as proxy:
            exchanges = proxy.exchanges
            started_s = time.monotonic()
            with status_lines(lambda: f"{name}: {len(exchanges)} requests"):
                error = await workspace.run(task.text, deadline_s, resume=bool(self.turns))
            duration_s = time.monotonic() - started_s
        solved = await asyncio.to_thread(is_solved, task, workspace.source)
        self.turns.append(Turn(name, duration_s, error, solved, measure_reuse(exchanges, self.exchanges)))
        self.exchanges += exchanges
        print(self.turns[-1], flush=True)
        if self._options.requests_folder:
            save(self.exchanges, self._options.requests_folder, self._agent.name)


async def converse(agent: Agent, options: Options) -> bool:
    """Print each turn's figures, and return whether the bar is met."""
    print(f"\n{agent.title} {agent.version()}, reasoning effort {options.reasoning_effort}")
    for name, value in agent.real_model_environment.items():
        print(f"{name}={value}")
    with tempfile.TemporaryDirectory() as folder:
        conversation = _Conversation(agent, options, Path(folder))
        async with conversation.cluster() as url:
            workspace = await conversation.workspace(url)
            for task in TASKS:
                await conversation.take_turn(workspace, url, task)
        async with conversation.cluster() as url:
            await conversation.take_turn(workspace, url, TASK_AFTER_RESTART, ", after the restart")
        print(f"--- {agent.name}\n{workspace.output()}", file=sys.stderr)
    turns = conversation.turns
    has_finished = not any(turn.error for turn in turns)
    is_cached = all(turn.is_cached for turn in turns[1:])
    print(f"\ntasks solved: {sum(turn.is_solved for turn in turns)} of {len(turns)}")
    print(f"every turn finished: {'yes' if has_finished else 'NO'}")
    print(f"at least {MIN_CACHED_SHARE:.0%} of the unchanged prompt cached from turn 2: {'yes' if is_cached else 'NO'}")
    return has_finished and is_cached
