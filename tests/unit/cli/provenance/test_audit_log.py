"""Audit log files: verification reports any tampering, and a failing disk leaves no torn record."""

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
from paceline.common.config.router import AuditConfig
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest, Unavailable
from paceline.common.types.facts import RequestFact
from paceline.common.types.messages import NO_TRACE
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Request
from paceline.router.audit.chain import ChainHead, list_log_files
from paceline.router.audit.retention import DAY_S, clean_up
from paceline.router.audit.verification import verify
from paceline.router.audit.writer import MAX_PENDING, AuditWriter
from paceline.router.auditor import MAX_REJECTIONS_PER_MINUTE, Auditor

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until
from tests.unit.telemetry.telemetry_kit import completed, fact

ROUND = fact(NO_TRACE)


class Disk:
    """A fake disk that makes short writes, and can fill up or hang."""

    def __init__(self) -> None:
        self.capacity, self.num_failed_writes, self.responsive = 1 << 40, 0, threading.Event()
        self.responsive.set()

    def write(self, file: int, data: bytes, offset: int) -> int:
        self.responsive.wait(PATIENCE_S)
        if offset >= self.capacity:
            self.num_failed_writes += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        return os.pwrite(file, data[: min(self.capacity - offset, 100_000)], offset)


def writer_of(folder: Path, disk: Disk | None = None, **settings: Any) -> AuditWriter:
    config = AuditConfig(folder=str(folder), **{"wait_ms": 1e3 * FOREVER_S} | settings)
    return AuditWriter(config, {"kind": "file"}, (disk or Disk()).write)


def findings(folder: Path) -> list[str]:
    return [finding for file in verify(folder, folder / "anchors") for finding in file.findings]


@pytest.fixture
async def log(tmp_path: Path) -> Path:
    """A sealed log of six records."""
    writer = writer_of(tmp_path, fsync_s=FOREVER_S)
    writer.append([{"n": n} for n in range(5)])
    await writer.close()
    assert findings(tmp_path) == []
    (path,) = list_log_files(tmp_path).values()
    return path


def test_every_flipped_byte_is_found_at_its_record(log: Path) -> None:
    original = log.read_bytes()
    for offset in range(len(original)):
        log.write_bytes(original[:offset] + bytes([original[offset] ^ 1]) + original[offset + 1 :])
        number, reported = 1 + original[:offset].count(b"\n"), findings(log.parent)
        if original[:offset].endswith(b'"format_version":'):
            assert "not verified" in reported[0]
            continue
        assert f"record {number} " in reported[0]
        assert original[offset] in b" \n" or reported == [f"record {number} was changed"]


@pytest.mark.parametrize(
    ("edit", "finding"),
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
def test_each_kind_of_tampering_is_reported(
    log: Path, edit: Callable[[list[bytes]], list[bytes]], finding: str
) -> None:
    log.write_bytes(b"".join(edit(log.read_bytes().splitlines(keepends=True))))
    assert findings(log.parent) == [finding]


def test_a_missing_or_renamed_file_is_reported(log: Path) -> None:
    log.rename(log.with_stem("29990101T000000000000-00000000"))
    assert [finding[:16] for finding in findings(log.parent)] == [
        "the file is miss",
        "record 1 was cha",
        "it has no anchor",
    ]


def test_a_compressed_file_is_verified_too(log: Path) -> None:
    clean_up(AuditConfig(folder=str(log.parent)), time.time())
    assert (log.exists(), findings(log.parent)) == (False, [])
    original = (compressed := log.with_suffix(".log.zst")).read_bytes()
    for damaged in (original[:50], original[:50] + bytes([original[50] ^ 255]) + original[51:]):
        compressed.write_bytes(damaged)
        assert findings(log.parent)


async def test_files_are_rotated_compressed_and_deleted_except_the_open_one(tmp_path: Path) -> None:
    writer, config = writer_of(tmp_path, file_bytes=1024, fsync_s=0.01), AuditConfig(folder=str(tmp_path))
    for _ in range(4):
        writer.append([{"text": "x" * 1024}])
        assert await writer.written(writer.appended, PATIENCE_S)
    await until(lambda: [path.suffix for path in list_log_files(tmp_path).values()] == [".zst"] * 3 + [".log"])
    names = list(list_log_files(tmp_path))
    await asyncio.wrap_future(
        writer._cleanup_thread.submit(clean_up, config.model_copy(update={"retention_bytes": 1}), time.time())
    )
    assert list(list_log_files(tmp_path)) == names[2:]
    clean_up(config, time.time() + 191 * DAY_S)
    await writer.close()
    assert (list(list_log_files(tmp_path)), findings(tmp_path)) == (names[3:], [])


def auditor_with_session(writer: AuditWriter, *, blocking: bool = False) -> Auditor:
    auditor = Auditor(writer, dict, blocking=blocking)
    auditor.session_started(RequestFact(session_id="s", sampling=SamplingParams()), None)
    auditor.rounds_ended([ROUND])
    return auditor


async def test_a_tenants_rejections_do_not_crowd_out_anothers(tmp_path: Path) -> None:
    auditor = Auditor(writer_of(tmp_path, Disk(), on_write_error="block"), dict, blocking=True)
    for tenant in ["greedy"] * 2 * MAX_REJECTIONS_PER_MINUTE + ["other"]:
        auditor.request_ended(RequestFact(request=Request(tenant=tenant), outcome=Unavailable("refused")))
    assert await auditor.writer.written(auditor.writer.appended, FOREVER_S)
    lines = [line for path in list_log_files(tmp_path).values() for line in path.read_bytes().splitlines()]
    await auditor.writer.close()
    assert sum(b'"other"' in line for line in lines) == 1
    assert sum(b'"rejections_omitted"' in line and b'"greedy"' in line for line in lines) == 1
    assert findings(tmp_path) == []


async def test_block_policy_holds_tokens_until_a_full_disk_has_space(tmp_path: Path) -> None:
    (disk := Disk()).capacity = 100
    auditor = auditor_with_session(writer_of(tmp_path, disk, on_write_error="block"), blocking=True)
    waiting = asyncio.create_task(auditor.wait_recorded("s", completed(), FOREVER_S))
    await until(lambda: disk.num_failed_writes > 1)
    with pytest.raises(DeadlineExceeded):
        await auditor.wait_recorded("s", completed(), 0.01)
    with pytest.raises(Unavailable):
        auditor.session_started(RequestFact(session_id="next"), None)
    assert not waiting.done()
    disk.capacity = 1 << 40
    assert await bounded(waiting) == completed()
    assert not auditor.refusal
    await auditor.writer.close()
    assert findings(tmp_path) == []


async def test_degrade_policy_marks_the_response_unaudited_and_counts_dropped_records(tmp_path: Path) -> None:
    (disk := Disk()).responsive.clear()
    auditor = auditor_with_session(writer := writer_of(tmp_path, disk, wait_ms=1, on_write_error="degrade"))
    marked = replace(completed(), unaudited=True)
    assert await auditor.wait_recorded("s", completed(), FOREVER_S) == marked
    writer.append([{}] * MAX_PENDING)
    auditor.rounds_ended([ROUND])
    disk.responsive.set()
    await until(lambda: writer.done == writer.appended)
    assert await auditor.wait_recorded("s", completed(), FOREVER_S) == marked
    await writer.close()
    assert [(file.status, file.dropped) for file in verify(tmp_path, tmp_path / "anchors")] == [("lost", 1)]


async def test_an_unusable_folder_is_rejected_at_startup() -> None:
    with pytest.raises(InvalidRequest, match=r"audit\.folder"):
        writer_of(Path(__file__))


@pytest.mark.parametrize("text", ["a\nb\r", "é\u2028🙂", "\ud800", "\x00"])
def test_any_text_round_trips_as_one_line(text: str) -> None:
    (line,) = ChainHead(b"name").extended([{"text": text}])[0].splitlines()
    assert json.loads(line.split(b" ", 2)[2]) == {"text": text}
