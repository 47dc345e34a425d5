"""The files that a token goes through are those in docs/design/token-path.md."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import paceline
from paceline.config.common import EngineConfig
from paceline.config.verifier import CacheConfig, VerifierConfig
from paceline_client import Speculation

from tests.congruence.small_cluster import small_cluster

PACKAGE = Path(paceline.__file__).parent
DESIGN = Path(__file__).parents[2] / "docs" / "design" / "token-path.md"
SEAMS = ("engine/", "sampling/", "drafters/")  # what is behind them depends on the model
SETTLED, FOLLOWED = 4, 4  # rounds before the ones that are followed, and these

Way = dict[str, set[str]]  # by file, the functions called


def told() -> tuple[Way, Way]:
    """The table of token-path.md: a token's way, and what a draft adds."""
    table = DESIGN.read_text(encoding="utf-8").partition("| file | what it does for a token")[2].partition("\n\n")[0]
    parts = table.split("| | | |")
    rows = [re.findall(r"^\| `([^`]+)` \|[^|]*\| (.*) \|$", part, re.MULTILINE) for part in parts]
    token, draft = ({file: set(re.findall(r"`([^`]+)`", functions)) for file, functions in part} for part in rows)
    return token, draft


@contextmanager
def following(way: Way) -> Iterator[None]:
    """Notes all of Paceline's functions that are called, in any thread begun meanwhile."""

    def note(frame: FrameType, event: str, _: object) -> None:
        file = Path(frame.f_code.co_filename)
        if event == "call" and PACKAGE in file.parents:
            name = file.relative_to(PACKAGE).as_posix()
            if not name.startswith(SEAMS):
                way.setdefault(name, set()).add(frame.f_code.co_qualname)

    threading.setprofile(note)
    sys.setprofile(note)
    try:
        yield
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


async def followed(speculation: Speculation) -> Way:
    """What is called in rounds of an answer that has long begun."""
    way: Way = {}
    with following(way):
        # What is kept of prefixes beyond the engine is no part of the way.
        target = VerifierConfig(engine=EngineConfig(model="fake:eos=0"), cache=CacheConfig(memory_bytes=0))
        async with small_cluster(target, "fake:quality=0.8,eos=0") as (_, client):
            rounds = 0
            async with client.stream("a b", max_tokens=60, speculation=speculation) as answer:
                async for _ in answer:  # a round each
                    rounds += 1
                    if rounds == SETTLED:
                        way.clear()
                    if rounds == SETTLED + FOLLOWED:
                        return {name: set(functions) for name, functions in way.items()}
    raise AssertionError("the answer ended too soon")


def differences(seen: Way, expected: Way) -> dict[str, object]:
    """What the table has wrong: files, and functions it names that weren't called."""
    return {
        "left out": sorted(seen.keys() - expected.keys()),
        "not on the way": sorted(expected.keys() - seen.keys()),
        "not called": sorted(f"{file} {name}" for file in expected for name in expected[file] - seen.get(file, set())),
    }


NONE: dict[str, object] = {"left out": [], "not on the way": [], "not called": []}


async def test_a_token_goes_through_the_files_that_the_design_tells() -> None:
    token, _ = told()
    assert differences(await followed(Speculation(mode="off")), token) == NONE


async def test_a_draft_adds_those_that_the_design_tells() -> None:
    token, draft = told()
    assert differences(await followed(Speculation(mode="fixed", max_draft_tokens=3)), token | draft) == NONE
