"""The case `causes`: a trace's first screen shows why its request was slow."""

import asyncio
from argparse import Namespace
from contextlib import ExitStack
from functools import partial

import psutil
from paceline.local.cluster import ClusterSpec
from paceline.telemetry import names

from bench.lib import stats
from bench.serving.pace.clusters import frozen
from tests.acceptance.traces.jaeger import Jaeger
from tests.acceptance.traces.serving import Chat, busy_verifier, chat, kill_busy_verifier, traced_cluster
from tests.acceptance.traces.ui import jaeger_ui
from tests.e2e.hosting import HostedCluster
from tests.support.waiting import until

CLUSTER = ClusterSpec(model="fake:step_ms=8,row_ms=0.4,order=6,eos=0", verifiers=2)
OUTPUT_TOKENS = 128


async def _queued(hosted: HostedCluster) -> Chat:
    async def is_slot_taken() -> bool:
        return bool((await hosted.status())["stats"]["under_way"])

    async with asyncio.TaskGroup() as group:
        group.create_task(chat(hosted, "First", 5 * OUTPUT_TOKENS, seed=1))
        await until(is_slot_taken, "the first request to start")
        return await chat(hosted, "Second", OUTPUT_TOKENS, seed=2)


async def _with_long_prompt(hosted: HostedCluster) -> Chat:
    return await chat(hosted, "Ride on. " * 1500, OUTPUT_TOKENS, seed=3)


async def _with_silent_verifier(hosted: HostedCluster) -> Chat:
    """Like a lost node, a frozen process leaves its connections open, so the router waits for its heartbeats."""

    async def freeze() -> None:
        verifier = hosted.cluster.processes[await busy_verifier(hosted)]
        stack.enter_context(frozen(psutil.Process(verifier.pid)))

    with ExitStack() as stack:
        return await chat(hosted, "Ride", OUTPUT_TOKENS, freeze, seed=4)


async def _with_killed_verifier(hosted: HostedCluster) -> Chat:
    """The router notices at once, so the delay is the other verifier's prefill."""
    return await chat(hosted, "Pull off. " * 400, OUTPUT_TOKENS, partial(kill_busy_verifier, hosted), seed=5)


# The request, and the span that must be its longest.
SCENARIOS = {
    "queue": (_queued, names.QUEUE),
    "long-prompt": (_with_long_prompt, names.PREFILL),
    "silent-verifier": (_with_silent_verifier, names.FAILOVER),
    "killed-verifier": (_with_killed_verifier, names.PREFILL),
}


async def check(jaeger: Jaeger, arguments: Namespace) -> bool:
    chats = {}
    with traced_cluster(jaeger, CLUSTER, "router.max_sessions=1") as hosted:
        for name, (send, _) in SCENARIOS.items():
            await hosted.until_healthy()
            chats[name] = await send(hosted)
    met = True
    async with jaeger_ui(jaeger, arguments) as ui:
        for name, (_, cause) in SCENARIOS.items():
            jaeger.wait_for(names.RESPONSE_ID, chats[name].response_id, OUTPUT_TOKENS)
            await ui.open_response(chats[name].response_id)
            await ui.screenshot(name)
            _, *phases = await ui.visible_rows()
            print(f"\n{name}: " + ", ".join(f"{row.name} {row.share:.0%}" for row in phases))
            longest = max(phases, key=lambda row: row.share)
            errors = [row.name for row in phases if row.has_error]
            expected_errors = [names.FAILOVER] if name.endswith("verifier") else []
            bars = {
                f"the longest bar is {cause}:": longest.name == cause,
                f"an error mark is on {', '.join(expected_errors) or 'no span'}:": errors == expected_errors,
            }
            met &= stats.bars(bars)
    return met
