"""The files of an audit log: whatever is done to them is named, and a disk that fails tears nothing."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from paceline.audit.chain import ChainHead, list_log_files, verify
from paceline.audit.writer import DAY_S, MAX_PENDING, AuditWriter, clean_up
from paceline.config.router import AuditConfig
from paceline.router.audit import Auditor
from paceline.types.errors import DeadlineExceeded, InvalidRequest, Unavailable
from paceline.types.facts import RequestFact
from paceline.types.messages import NO_TRACE
from paceline.types.params import SamplingParams

from tests.unit.telemetry.telemetry_kit import completed, fact
from tests.waiting import FOREVER_S, PATIENCE_S, bounded, until

ROUND = fact(NO_TRACE)


class Disk:
    """That writes a little at a time, and can be full or hang."""

    def __init__(self) -> None:
        self.room, self.refusals, self.turning = 1 << 40, 0, threading.Event()
        self.turning.set()

    def write(self, file: int, data: bytes, at: int) -> int:
        self.turning.wait(PATIENCE_S)
        if at >= self.room:
            self.refusals += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        return os.pwrite(file, data[: min(self.room - at, 100_000)], at)


def writer_of(folder: Path, disk: Disk | None = None, **settings: Any) -> AuditWriter:
    config = AuditConfig(folder=str(folder), **{"wait_ms": 1e3 * FOREVER_S} | settings)
    return AuditWriter(config, {"kind": "file"}, (disk or Disk()).write)


def findings(folder: Path) -> list[str]:
    return [each for file in verify(folder, folder / "anchors") for each in file.findings]


@pytest.fixture
async def log(tmp_path: Path) -> Path:
    """Of six records, sealed."""
    writer = writer_of(tmp_path, fsync_s=FOREVER_S)
    writer.append([{"n": n} for n in range(5)])
    await writer.close()
    assert findings(tmp_path) == []
    (path,) = list_log_files(tmp_path).values()
    return path


def test_every_flipped_byte_is_found_at_its_record(log: Path) -> None:
    whole = log.read_bytes()
    for place in range(len(whole)):
        log.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
        number, found = 1 + whole[:place].count(b"\n"), findings(log.parent)
        assert f"record {number} " in found[0]
        assert whole[place] in b" \n" or found == [f"record {number} was changed"]


@pytest.mark.parametrize(
    ("edit", "words"),
    [
        (lambda lines: lines[:2] + lines[3:], "record 3 is missing"),
        (lambda lines: lines[2:], "records 1 to 2 are missing"),
        (lambda lines: lines[:4], "its tail is cut off: records 5 to 6 are missing"),
        (lambda lines: [], "its tail is cut off: records 1 to 6 are missing"),
        (
            lambda lines: [*lines, ChainHead(lines[-1][:32], 6).extended([{}])[0]],
            "record 7 is added after it was sealed",
        ),
        (
            lambda lines: [lines[0], ChainHead(lines[0][:32], 1).extended([{}] * 5)[0]],
            "record 6 does not match its anchor: the chain was rewritten",
        ),
    ],
)
def test_what_was_done_is_named(log: Path, edit: Callable[[list[bytes]], list[bytes]], words: str) -> None:
    log.write_bytes(b"".join(edit(log.read_bytes().splitlines(keepends=True))))
    assert findings(log.parent) == [words]


def test_a_file_cannot_go_or_take_another_name_unnoticed(log: Path) -> None:
    log.rename(log.with_stem("other"))
    assert [each[:16] for each in findings(log.parent)] == ["the file is miss", "it has no anchor", "record 1 was cha"]


def test_a_packed_file_is_verified_too(log: Path) -> None:
    clean_up(AuditConfig(folder=str(log.parent)), time.time())
    assert (log.exists(), findings(log.parent)) == (False, [])
    whole = (packed := log.with_suffix(".log.zst")).read_bytes()
    for damaged in (whole[:50], whole[:50] + bytes([whole[50] ^ 255]) + whole[51:]):
        packed.write_bytes(damaged)
        assert findings(log.parent)


async def test_files_are_rotated_packed_and_removed_but_never_one_that_is_open(tmp_path: Path) -> None:
    writer, config = writer_of(tmp_path, file_bytes=1024, fsync_s=0.01), AuditConfig(folder=str(tmp_path))
    for _ in range(4):
        writer.append([{"text": "x" * 1024}])
        assert await writer.written(writer.appended, PATIENCE_S)
    await until(lambda: [path.suffix for path in list_log_files(tmp_path).values()] == [".zst"] * 3 + [".log"])
    names = list(list_log_files(tmp_path))
    await asyncio.wrap_future(
        writer._maintenance_thread.submit(clean_up, config.model_copy(update={"retention_bytes": 1}), time.time())
    )
    assert list(list_log_files(tmp_path)) == names[2:]
    clean_up(config, time.time() + 191 * DAY_S)
    await writer.close()
    assert (list(list_log_files(tmp_path)), findings(tmp_path)) == (names[3:], [])


def session_on(writer: AuditWriter, *, blocking: bool = False) -> Auditor:
    auditor = Auditor(writer, dict, blocking=blocking)
    auditor.session_started(RequestFact(session_id="s", sampling=SamplingParams()), None)
    auditor.round_ended(ROUND)
    return auditor


async def test_with_block_a_token_waits_until_a_full_disk_has_room(tmp_path: Path) -> None:
    (disk := Disk()).room = 100
    auditor = session_on(writer_of(tmp_path, disk, on_write_error="block"), blocking=True)
    waiting = asyncio.create_task(auditor.wait_recorded("s", completed(), FOREVER_S))
    await until(lambda: disk.refusals > 1)
    with pytest.raises(DeadlineExceeded):
        await auditor.wait_recorded("s", completed(), 0.01)
    auditor.writer.append([{}] * MAX_PENDING)
    with pytest.raises(Unavailable):
        auditor.session_started(RequestFact(session_id="next"), None)
    assert not waiting.done()
    disk.room = 1 << 40
    assert await bounded(waiting) == completed()
    await auditor.writer.close()
    assert findings(tmp_path) == []


async def test_with_degrade_it_is_marked_and_what_is_dropped_is_said(tmp_path: Path) -> None:
    (disk := Disk()).turning.clear()
    auditor = session_on(writer := writer_of(tmp_path, disk, wait_ms=1))
    marked = replace(completed(), unaudited=True)
    assert await auditor.wait_recorded("s", completed(), FOREVER_S) == marked
    writer.append([{}] * MAX_PENDING)
    auditor.round_ended(ROUND)
    disk.turning.set()
    await until(lambda: writer.done == writer.appended)
    assert await auditor.wait_recorded("s", completed(), FOREVER_S) == marked
    await writer.close()
    assert [(file.findings, file.dropped) for file in verify(tmp_path, tmp_path / "anchors")] == [([], 1)]


async def test_a_folder_that_cannot_be_is_refused_at_the_start() -> None:
    with pytest.raises(InvalidRequest, match=r"audit\.folder"):
        writer_of(Path(__file__))


@pytest.mark.parametrize("text", ["a\nb\r", "é\u2028🙂", "\ud800", "\x00"])
def test_any_text_is_one_line_and_comes_back(text: str) -> None:
    (line,) = ChainHead(b"name").extended([{"text": text}])[0].splitlines()
    assert json.loads(line.split(b" ", 2)[2]) == {"text": text}
