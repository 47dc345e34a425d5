"""Checks of an agent against a scripted model behind the real router, verifier and draft worker."""

import asyncio
import base64
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path

from tests.acceptance.agents import guide, scenarios
from tests.acceptance.agents.programs import Agent
from tests.acceptance.agents.recorder import Exchange, listening, recording, save
from tests.acceptance.agents.scenarios import ANSWER, FIXED_SOURCE, IMAGE_FILE, TASK, Call, Scenario
from tests.acceptance.agents.vocabulary import subword_tokenizer_files
from tests.acceptance.agents.workspace import Workspace
from tests.acceptance.clients.results import CheckResult
from tests.support.scripted_model import MODEL_ID, Frontend, Script, scripted_cluster
from tests.support.waiting import until

IDLE_LIMIT_S = 4
QUEUE_S = 3 * IDLE_LIMIT_S
KEEP_ALIVE_S = 0.25
RARE_KEEP_ALIVE_S = 1.5 * IDLE_LIMIT_S  # not none at all: Codex starts its timer only once it has the headers
DEADLINE_S = 120.0
"""Of one check."""
_HOLD = "Hold the only session"
_PIXEL_PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="


@dataclass(frozen=True, slots=True)
class Trial:
    """An agent's workspace, and a cluster that follows a scenario."""

    workspace: Workspace
    scenario: Scenario
    script: Script
    served: Frontend
    exchanges: Sequence[Exchange]

    async def edit(self) -> str:
        """Run the agent. Return what went wrong, or an empty string."""
        process_error = await self.workspace.run(TASK, DEADLINE_S)
        return next(self._faults(process_error), "")

    def _faults(self, process_error: str) -> Iterator[str]:
        for number, exchange in enumerate(self.exchanges, 1):
            if exchange.hung_up:
                yield f"hung up on request {number}"
            if exchange.status != HTTPStatus.OK:
                yield f"request {number} got {exchange.status}: {exchange.response.decode(errors='replace')}"
        if len({exchange.request for exchange in self.exchanges}) < len(self.exchanges):
            yield "repeated a request"
        yield from filter(None, map(self.scenario.unexpected_result, self.script.prompts))
        if process_error:
            yield process_error
        if (source := self.workspace.source.read_text()) != FIXED_SOURCE:
            yield f"expected the corrected file, got {source!r}"
        if ANSWER not in self.workspace.output():
            yield "did not show the model's answer"

    def has_sent_task(self) -> bool:
        """Return whether the main request has arrived. A request for a title also quotes the task, without tools."""
        marker = b'"tools"' if self.scenario.calls else TASK.encode()
        return any(marker in exchange.request for exchange in self.exchanges)

    @asynccontextmanager
    async def only_session_held(self) -> AsyncIterator[None]:
        """Keep another request running, so that those of the agent wait in the router's queue."""
        body = {"messages": [{"role": "user", "content": _HOLD}]}
        holder = asyncio.create_task(self.served.http.post("/v1/chat/completions", json=body))
        try:
            await until(lambda: self.script.prompts, "the request that holds the session")
            yield
        finally:
            self.script.proceed.set()
            (await holder).raise_for_status()


async def _edits_after_queue(trial: Trial) -> str:
    async with trial.only_session_held():
        editing = asyncio.create_task(trial.edit())
        await until(lambda: trial.has_sent_task() or editing.done(), "the agent's request")
        await asyncio.wait([editing], timeout=QUEUE_S)
        was_queued = not any(TASK in prompt for prompt in trial.script.prompts)
    return await editing or ("" if was_queued else "the request did not wait in the queue")


async def _hangs_up(trial: Trial) -> str:
    """Show that the lowered idle limit takes effect. Otherwise, outlasting the queue would prove nothing."""

    def has_hung_up() -> bool:
        return any(exchange.hung_up for exchange in trial.exchanges)

    async with trial.only_session_held():
        editing = asyncio.create_task(trial.edit())
        await until(lambda: trial.has_sent_task() or editing.done(), "the agent's request")
        deadline_s = time.monotonic() + RARE_KEEP_ALIVE_S + QUEUE_S
        await until(lambda: has_hung_up() or time.monotonic() > deadline_s, "the agent to hang up")
        error = "" if has_hung_up() else "did not hang up"
        editing.cancel()
        await asyncio.wait([editing])
    return error


@dataclass(frozen=True, slots=True)
class Check:
    name: str
    run: Callable[[Trial], Awaitable[str]] = Trial.edit
    first_calls: Sequence[Call] = ()
    """The model makes them before it edits the file."""
    lowers_idle_limit: bool = False
    keep_alive_s: float = KEEP_ALIVE_S


def checks_of(agent: Agent) -> list[Check]:
    return [
        Check("edits a file"),
        Check(f"edits after {QUEUE_S} s in the queue", _edits_after_queue, lowers_idle_limit=True),
        Check("hangs up if keep-alives are rare", _hangs_up, lowers_idle_limit=True, keep_alive_s=RARE_KEEP_ALIVE_S),
        *(Check(name, first_calls=calls) for name, calls in scenarios.detours(agent).items()),
    ]


@asynccontextmanager
async def _trial(agent: Agent, check: Check, folder: Path) -> AsyncIterator[Trial]:
    configuration = guide.configuration(agent.title, MODEL_ID)
    if check.lowers_idle_limit:
        limit = IDLE_LIMIT_S * agent.idle_units_per_s
        configuration = configuration.with_numbers(dict.fromkeys(agent.idle_settings, limit))
    workspace = Workspace(folder, agent, configuration)
    (workspace.project / IMAGE_FILE).write_bytes(base64.b64decode(_PIXEL_PNG))
    edit = scenarios.edit(agent, workspace.source)
    scenario = replace(edit, calls=(*check.first_calls, *edit.calls))

    @lru_cache  # the engine asks again for every token
    def say(conversation: str) -> str:
        return _HOLD if _HOLD in conversation else scenario.say(conversation)

    script = Script(say, pause_after=_HOLD)
    async with (
        scripted_cluster(script, subword_tokenizer_files(), max_sessions=1, keep_alive_s=check.keep_alive_s) as served,
        listening(served.app) as url,
        recording(url, guide.PORT) as proxy,
    ):
        yield Trial(workspace, scenario, script, served, proxy.exchanges)


async def run_checks(agent: Agent, requests_folder: Path | None) -> list[CheckResult]:
    """Run each check on a new cluster, and print the agent's output if one fails."""
    results = []
    for check in checks_of(agent):
        print(f"running {agent.name}: {check.name}", file=sys.stderr, flush=True)
        with tempfile.TemporaryDirectory() as folder:
            async with _trial(agent, check, Path(folder)) as trial:
                error = await check.run(trial)
            if error:
                print(f"--- {agent.name}: {check.name}: {error}\n{trial.workspace.output()}")
        if requests_folder:
            save(trial.exchanges, requests_folder, f"{agent.name}-{check.name.replace(' ', '-')}")
        results.append(CheckResult(agent.name, agent.version(), check.name, error))
    return results
