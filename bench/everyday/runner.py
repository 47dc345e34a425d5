"""Runs cases on the everyday workload, and stores each one's report as soon as it ends."""

import asyncio
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path

from bench.everyday.collector import Collector
from bench.everyday.store import SampleStore, default_folder
from bench.lib import report
from bench.lib.failures import continuing
from bench.lib.progress import log_elapsed
from bench.speculation.pair.cases import exit_status

Case = Callable[[Collector], Awaitable[bool]]


def run_cases(run: str, cases: Mapping[str, Case], arguments: Namespace, argv: Sequence[str], results: Path) -> int:
    """Return the exit status. A case that crashes keeps its earlier report, and the others still run."""
    store = SampleStore(arguments.samples or default_folder())
    log_elapsed(f"samples are kept in {store.folder}")
    passed = dict.fromkeys(cases, False)
    kind = "tuning" if arguments.tuning else "held-out"
    crashed: list[str] = []
    for name, case in cases.items():
        print()
        with continuing(name, crashed), report.reporting(f"{run}_everyday_{name}", arguments, results):
            print(f"{report.header(run, argv)}\n\ncase {name}, {Path(arguments.model).name}")
            print(f"{arguments.conversations} {kind} conversations x up to {arguments.max_tokens} tokens", flush=True)
            passed[name] = asyncio.run(_run_case(case, store))
    return exit_status(passed, check=arguments.check or bool(crashed))


async def _run_case(case: Case, store: SampleStore) -> bool:
    async with aclosing(Collector(store)) as collector:
        return await case(collector)
