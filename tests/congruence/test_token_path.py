"""The files that a token passes through match the table in docs/design/token-path.md."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import paceline
from paceline.config.verifier import CacheConfig, TargetEngineConfig, VerifierConfig
from paceline_client import Speculation

from bench.lib.small_cluster import small_cluster

PACKAGE = f"{Path(paceline.__file__).parent}/"
DESIGN = Path(__file__).parents[2] / "docs" / "design" / "token-path.md"
MODEL_SPECIFIC = ("engine/", "sampling/", "drafters/")  # not traced
# Only speed decides whether a timer fires during the traced rounds, or a follow-up step is planned in time.
TIMING_DEPENDENT = (
    "router/rounds/expiry.py",
    "router/rounds/verifier_placement.py",
    "router/tenants/budgets/ledger.py",
    "router/tenants/metering.py",
    "verifier/native/follow_up.py",
)
BUFFER_FILES = ("speculation/draft_buffer.py", "types/draft_tree.py")  # a round that brings drafts skips them
WARMUP_ROUNDS, TRACED_ROUNDS = 4, 100  # more than the credit, so that it is renewed
# Ceilings on the number of files, so that the path cannot grow just by adding rows to the table.
MAX_PLAIN_FILES = 60
MAX_FIXED_FILES = 76
MAX_AUTO_FILES = 84  # usually 80, but measured times decide how `auto` drafts

CallsByFile = dict[str, set[str]]  # the names of the functions called in each file


def documented_calls() -> tuple[CallsByFile, CallsByFile]:
    """Parse the table in token-path.md into the calls for every token and those that drafting adds."""
    table = DESIGN.read_text(encoding="utf-8").partition("| file | what it does for a token")[2].partition("\n\n")[0]
    parts = table.split("| | | |")
    rows = [re.findall(r"^\| `([^`]+)` \|[^|]*\| (.*) \|$", part, re.MULTILINE) for part in parts]
    token, draft = ({file: set(re.findall(r"`([^`]+)`", functions)) for file, functions in part} for part in rows)
    return token, draft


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


def differences(traced: CallsByFile, expected: CallsByFile) -> dict[str, object]:
    """Return the table's errors: missing files, extra files, and listed functions that were not called."""
    return {
        "undocumented": sorted(traced.keys() - expected.keys()),
        "not on the path": sorted(expected.keys() - traced.keys()),
        "not called": sorted(
            f"{file} {name}" for file in expected for name in expected[file] - traced.get(file, set())
        ),
    }


NO_DIFFERENCES: dict[str, object] = {"undocumented": [], "not on the path": [], "not called": []}


async def test_a_token_passes_through_the_documented_files() -> None:
    token, _ = documented_calls()
    traced = await trace_rounds(Speculation(mode="off"))
    without_housekeeping = {file: calls for file, calls in traced.items() if not file.startswith("draft/")}
    assert differences(without_housekeeping, token) == NO_DIFFERENCES
    assert len(without_housekeeping) <= MAX_PLAIN_FILES


async def test_drafting_adds_the_documented_files() -> None:
    token, draft = documented_calls()
    traced = await trace_rounds(Speculation(mode="fixed", max_draft_tokens=3))
    for file in BUFFER_FILES:
        del token[file]
        traced.pop(file, None)
    assert differences(traced, token | draft) == NO_DIFFERENCES
    assert len(traced) <= MAX_FIXED_FILES


async def test_the_default_mode_follows_the_same_path_and_adds_few_files() -> None:
    token, draft = documented_calls()
    traced = await trace_rounds(Speculation(mode="auto"))
    assert token.keys() - traced.keys() <= set(BUFFER_FILES)
    assert "speculation/controller.py" in traced
    assert len(traced) <= MAX_AUTO_FILES, differences(traced, token | draft)["undocumented"]
