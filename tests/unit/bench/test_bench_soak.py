"""The soak run's judges accept a correct cluster and notice each kind of deviation."""

import asyncio
import itertools
import sys
from collections import Counter
from dataclasses import replace

import psutil
import pytest
from paceline.common.runtime.programs.process import ReadyLine

from bench.lib import limits
from bench.lib.checkout import checkout_environment
from bench.lib.machine import ROOT
from bench.lib.small_cluster import small_cluster
from tests.acceptance.soak import heap, workload
from tests.acceptance.soak.apis import Reply, send_sdk
from tests.acceptance.soak.cluster import Member
from tests.acceptance.soak.faults import UPGRADE, plan_faults
from tests.acceptance.soak.growth import Footprint, check_growth
from tests.acceptance.soak.traffic import Exchange, Outcome
from tests.acceptance.soak.usage import is_billed_correctly
from tests.support.waiting import until

ROUTER = Member("router", ReadyLine("router", "", 0, "", ""))
REQUEST = replace(workload.make_request(0, 0), api=workload.SDK_GENERATE, max_tokens=8, num_choices=1, temperature=0.8)


def judged(outcome=Outcome.CORRECT, **changes):
    tokens = workload.expected_tokens(REQUEST, 0)
    reply = Reply({0: workload.text_of(tokens)}, {0: "length"}, (len(REQUEST.prompt), 8), tokens, complete=True)
    exchange = Exchange(REQUEST, ROUTER, 0.0, reply=replace(reply, **changes), outcome=outcome)
    exchange.judge()
    return exchange


async def test_a_cluster_returns_the_expected_output():
    async with small_cluster("fake", "fake:quality=0.8") as (_, client):
        for api, streamed in itertools.product((workload.SDK_GENERATE, workload.SDK_CHAT), (False, True)):
            exchange = Exchange(replace(REQUEST, api=api, streamed=streamed), ROUTER, 0.0)
            await send_sdk(client, exchange.request, exchange.reply)
            exchange.judge()
            assert exchange.outcome is Outcome.CORRECT, str(exchange)


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, Outcome.CORRECT),
        ({"texts": {0: ""}}, Outcome.DIFFERENT),
        ({"finish_reasons": {0: "stop"}}, Outcome.DIFFERENT),
        ({"usage": (1, 8)}, Outcome.DIFFERENT),
        ({"token_ids": [1] * 8}, Outcome.DIFFERENT),
        ({"complete": False}, Outcome.TRUNCATED),
        ({"complete": False, "outcome": Outcome.CANCELLED, "texts": {0: ""}}, Outcome.CANCELLED),
        ({"complete": False, "outcome": Outcome.CANCELLED, "texts": {0: "?"}}, Outcome.DIFFERENT),
    ],
)
def test_replies_are_judged(changes, outcome):
    assert judged(**changes).outcome is outcome


def test_a_bill_must_match_what_the_client_received():
    exact = Counter(responses=1, input_tokens=len(REQUEST.prompt), output_tokens=8)
    interrupted = Counter({f"interrupted_{name}": count for name, count in exact.items()})
    complete, cancelled = judged(), judged(Outcome.CANCELLED, complete=False)
    assert is_billed_correctly(complete, exact)
    assert is_billed_correctly(cancelled, interrupted)
    assert not is_billed_correctly(complete, interrupted)
    for wrong in (Counter(), exact + interrupted, exact + Counter(output_tokens=1), exact - Counter(input_tokens=1)):
        assert not is_billed_correctly(complete, wrong)
        assert not is_billed_correctly(cancelled, wrong)


@pytest.mark.parametrize(("memory_mb", "descriptors", "met"), [(104, 41, True), (106, 40, False), (100, 43, False)])
def test_each_process_is_judged_by_its_own_growth(memory_mb, descriptors, met):
    halfway = {1: Footprint("small", 100, 40, 0), 2: Footprint("large", 9000, 900, 0)}
    assert check_growth(halfway, halfway | {1: Footprint("small", memory_mb, descriptors, 0)}) is met


@pytest.mark.parametrize(("name", "met"), [("router: raylet", True), ("router", False), ("verifier", False)])
def test_the_raylets_memory_limit_excuses_no_service(name, met):
    with limits.applying(limits.of_report("soak", limits.OTHER_PROCESSORS)):
        assert check_growth({1: Footprint(name, 100, 40, 0)}, {1: Footprint(name, 108, 40, 0)}) is met


def test_the_upgrade_is_in_the_first_half_and_every_other_fault_in_both():
    assert plan_faults(0, 4) == plan_faults(0, 4) != plan_faults(1, 4)
    faults = list(itertools.chain(*plan_faults(0, 4)))
    late = {fault.name for fault in faults if fault.due >= 0.5}
    assert late == {fault.name for fault in faults if fault.due < 0.5 and fault.action != UPGRADE}


GROWING = """
import gc, os, sys
from paceline.router.placement.affinity import Affinity

gc.disable()
table, leak = Affinity(), []
print(flush=True)
for line in sys.stdin:
    keys = [os.urandom(16) for _ in range(30_000)]
    {"table": lambda keys: table.record(keys, "a"), "cycle": keys.append, "leak": leak.extend}[line.strip()](keys)
    del keys
    print(flush=True)
"""


async def test_heap_snapshots_tell_a_leak_from_a_bounded_table_and_from_garbage(tmp_path):
    environment = heap.probed_environment(checkout_environment(ROOT), tmp_path)
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", GROWING, env=environment, **pipes)
    snapshots = {}
    try:
        for step in ("start", "table", "cycle", "leak"):
            if step != "start":
                process.stdin.write(f"{step}\n".encode())
            assert await process.stdout.readline()
            # A signal just before the read would be handled only after it.
            await until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_SLEEPING)
            snapshots[step] = await heap.take_snapshot(process.pid, tmp_path, step)
    finally:
        process.kill()
        await process.wait()
    start, table, cycle, leak = snapshots.values()
    assert heap.grown_owners(start, table)[0][0] == "Affinity._verifiers"
    assert sum(cycle.garbage.values()) > sum(table.garbage.values()) + 1e6
    assert heap.check_leaks({"router": start}, {"router": cycle})
    assert heap.grown_owners(cycle, leak)[0][0] == "__main__.leak"
    assert not heap.check_leaks({"router": cycle}, {"router": leak})
