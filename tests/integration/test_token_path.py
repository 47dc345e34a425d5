"""A token takes the path in docs/design/token-path.md, and a round makes few calls."""

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from pkgutil import resolve_name
from types import FrameType

import paceline
import pytest
from paceline.common.config.verifier import CacheConfig, TargetEngineConfig, VerifierConfig
from paceline_client import Speculation

from bench.lib.small_cluster import small_cluster
from bench.serving.pace.call_counter import MODES, count_calls
from tests.unit.bench.test_bench_pools import TEXT

PACKAGE = f"{Path(paceline.__file__).parent}/"
DESIGN = Path(__file__).parents[2] / "docs" / "design" / "token-path.md"
MODEL_SPECIFIC = ("engine/", "sampling/", "drafters/")  # not traced
# Only speed decides whether a timer fires during the traced rounds, or a follow-up step is planned in time.
TIMING_DEPENDENT = (
    "router/rounds/expiry.py",
    "router/rounds/workers/modes.py",  # it measures only steps that report a duration
    "router/rounds/verifier_placement.py",
    "router/tenants/budgets/ledger.py",
    "router/tenants/metering.py",
    "verifier/native/follow_up.py",
)
STEP = "An ordinary step"
WAITING = "Waiting for drafts"
WARMUP_ROUNDS, TRACED_ROUNDS = 4, 100  # more than half of the credit, so that it is renewed
# Per request and round. The margin of about a quarter allows for refactoring, but not for a pass over the batch.
MAX_CALLS = {
    "plain": {"router": 23, "verifier": 53, "draft": 4},
    "K = 4": {"router": 140, "verifier": 103, "draft": 295},
    "drafting ahead": {"router": 39, "verifier": 63, "draft": 33},
}

CallsByFile = dict[str, set[str]]  # the names of the functions called in each file


def documented_calls(heading: str) -> set[tuple[str, str]]:
    """Return the files and functions in the table under a heading."""
    section = DESIGN.read_text(encoding="utf-8").partition(f"## {heading}")[2].partition("\n## ")[0]
    calls = set(re.findall(r"^\| `([^`]+)` \| \**`([^`]+)`", section, re.MULTILINE))
    assert calls, heading
    return calls


@contextmanager
def tracing(calls: CallsByFile) -> Iterator[None]:
    """Record every call of a Paceline function, in this thread and in threads started meanwhile."""

    def record(frame: FrameType, event: str, _: object) -> None:
        file = frame.f_code.co_filename
        if event == "call" and file.startswith(PACKAGE):
            name = file.removeprefix(PACKAGE)
            if not name.startswith(MODEL_SPECIFIC + TIMING_DEPENDENT):
                calls.setdefault(name, set()).add(frame.f_code.co_qualname)

    threading.setprofile(record)
    sys.setprofile(record)
    try:
        yield
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


async def trace_rounds(speculation: Speculation) -> CallsByFile:
    """Return the calls made during steady-state decode rounds."""
    calls: CallsByFile = {}
    with tracing(calls):
        # Cache tiers outside the engine are not on the token path.
        target = VerifierConfig(engine=TargetEngineConfig(model="fake:eos=0"), cache=CacheConfig(memory_bytes=0))
        async with small_cluster(target, "fake:quality=0.8,eos=0") as (_, client):
            rounds = 0
            async with client.stream("a b", max_tokens=4000, speculation=speculation) as stream:
                async for _ in stream:  # one chunk per round
                    rounds += 1
                    if rounds == WARMUP_ROUNDS:
                        calls.clear()
                    if rounds == WARMUP_ROUNDS + TRACED_ROUNDS:
                        return {name: set(functions) for name, functions in calls.items()}
    raise AssertionError("the output ended before the traced rounds")


@pytest.mark.parametrize("heading", [STEP, WAITING, "Drafting ahead"])
def test_the_documented_functions_exist(heading) -> None:
    for file, function in documented_calls(heading):
        assert callable(resolve_name(f"paceline.{file.removesuffix('.py').replace('/', '.')}:{function}"))


@pytest.mark.parametrize(
    ("speculation", "headings"),
    [
        (Speculation(mode="off"), [STEP]),
        (Speculation(mode="fixed", max_draft_tokens=3), [STEP, WAITING]),
        (Speculation(mode="auto"), [STEP]),
    ],
    ids=["off", "fixed", "auto"],
)
async def test_a_token_takes_the_documented_path(speculation, headings) -> None:
    traced = await trace_rounds(speculation)
    for heading in headings:
        for file, function in documented_calls(heading):
            assert file in TIMING_DEPENDENT or function in traced[file]


@pytest.mark.parametrize("mode", MODES)
def test_a_round_takes_few_python_calls(mode) -> None:
    calls = count_calls([TEXT * 2], *MODES[mode])
    assert all(calls[service] <= limit for service, limit in MAX_CALLS[mode].items()), calls
