"""No record disappears silently: the writer notices, and verification tells expiry, loss and tampering apart."""

import asyncio
import json
import os
import shutil
import threading
import time
from pathlib import Path

import pytest
from paceline.common.config.router import AuditConfig
from paceline.common.types.errors import Unavailable
from paceline.router.audit.anchors import Expiry, append_anchor, append_expired, read_anchors, read_expired
from paceline.router.audit.chain import ChainHead, is_being_written, list_log_files
from paceline.router.audit.retention import DAY_S, clean_up
from paceline.router.audit.verification import verify
from paceline.router.audit.writer import AuditWriter

from tests.support.waiting import FOREVER_S, PATIENCE_S, until
from tests.unit.cli.provenance.kit import run
from tests.unit.cli.provenance.test_audit_log import ROUND, Disk, auditor_with_session, findings, writer_of
from tests.unit.telemetry.telemetry_kit import completed


def statuses(folder):
    return [file.status for file in verify(folder, folder / "anchors")]


async def write(writer, text="x"):
    writer.append([{"text": text}])
    assert await writer.written(writer.appended, PATIENCE_S)


async def three_files(folder):
    writer = writer_of(folder, file_bytes=1024, fsync_s=FOREVER_S)
    for _ in range(3):
        await write(writer, "x" * 1024)
    await writer.close()
    assert statuses(folder) == ["intact"] * 3
    return list(list_log_files(folder))


def delete_with_anchor(folder, name):
    list_log_files(folder)[name].unlink()
    (folder / "anchors" / f"{name}.anchor").unlink()


def replace_by_copy(path):
    Path(shutil.copy(path, path.with_suffix(".copy"))).replace(path)


@pytest.mark.parametrize(
    ("displace", "status"),
    [
        (Path.unlink, "lost"),
        (lambda path: path.rename(path.with_suffix(".1")), "lost"),
        (lambda path: shutil.rmtree(path.parent), "lost"),
        (replace_by_copy, "lost"),
        (lambda path: os.truncate(path, 0), "tampered"),
    ],
)
async def test_a_displaced_file_is_succeeded_by_a_new_one_and_reported(tmp_path, displace, status):
    folder = tmp_path / "log"
    writer = writer_of(folder, fsync_s=FOREVER_S)
    await write(writer)
    displace(*list_log_files(folder).values())
    await write(writer, "later")
    assert b"later" in list(list_log_files(folder).values())[-1].read_bytes()
    await writer.close()
    assert statuses(folder) == [status, "intact"]


async def test_an_idle_router_notices_a_deleted_file(tmp_path):
    writer = writer_of(tmp_path, fsync_s=0.01)
    await writer.open()
    (path,) = list_log_files(tmp_path).values()
    assert statuses(tmp_path) == ["intact"]
    path.unlink()
    await until(lambda: bool(list_log_files(tmp_path)))
    await writer.close()


@pytest.mark.parametrize("blocking", [False, True])
async def test_a_running_request_whose_records_were_deleted_is_marked_or_fails(tmp_path, blocking):
    auditor = auditor_with_session(writer_of(tmp_path), blocking=blocking)
    assert not (await auditor.wait_recorded("s", completed(), FOREVER_S)).unaudited
    next(iter(list_log_files(tmp_path).values())).unlink()
    auditor.rounds_ended([ROUND])
    if blocking:
        with pytest.raises(Unavailable):
            await auditor.wait_recorded("s", completed(), FOREVER_S)
    else:
        assert (await auditor.wait_recorded("s", completed(), FOREVER_S)).unaudited
    await auditor.writer.close()


async def test_stopping_on_a_full_disk_is_a_loss_that_since_can_leave_behind(tmp_path):
    writer = writer_of(tmp_path, disk := Disk(), fsync_s=FOREVER_S)
    await writer.open()
    disk.capacity = 0
    writer.append([{"text": "never written"}])
    await until(lambda: "No space" in writer.failure)
    await writer.close(0.01)
    (path,) = list_log_files(tmp_path).values()
    await until(lambda: not is_being_written(path))
    result = await run(f"audit --verify --folder {tmp_path}")
    assert (result.exit_code, result.stdout.startswith(f"{path.stem}: lost: it was not sealed")) == (1, True)
    for old in (path, *tmp_path.glob("anchors/*")):
        os.utime(old, (0, 0))
    await write(writer := writer_of(tmp_path))
    await writer.close()
    assert statuses(tmp_path) == ["lost", "intact"]
    assert (await run(f"audit --verify --since 1h --folder {tmp_path}")).exit_code == 0


@pytest.mark.parametrize("position", [0, 1])
async def test_a_file_deleted_with_its_anchor_is_missed_by_its_successor(tmp_path, position):
    names = await three_files(tmp_path)
    delete_with_anchor(tmp_path, names[position])
    assert statuses(tmp_path) == ["lost" if index == position else "intact" for index in range(3)]


@pytest.mark.parametrize("position", [0, 1])
async def test_routers_that_share_a_folder_name_each_others_files(tmp_path, position):
    writers = [writer_of(tmp_path, fsync_s=FOREVER_S) for _ in range(2)]
    for writer in writers:
        await writer.open()
    await asyncio.gather(*(writer.close() for writer in writers))
    delete_with_anchor(tmp_path, list(list_log_files(tmp_path))[position])
    assert sorted(statuses(tmp_path)) == ["intact", "lost"]


async def test_a_file_rewritten_with_its_anchor_contradicts_its_successor(tmp_path):
    name, *_ = await three_files(tmp_path)
    delete_with_anchor(tmp_path, name)
    lines, head = ChainHead(name.encode()).extended([{"kind": "file"}, {"text": "forged"}])
    (tmp_path / f"{name}.log").write_bytes(lines)
    append_anchor(tmp_path / "anchors", name, head, sealed=True)
    assert statuses(tmp_path) == ["tampered", "intact", "intact"]


@pytest.mark.parametrize("anchors_remain", [False, True])
async def test_retention_leaves_a_record(tmp_path, anchors_remain):
    await three_files(tmp_path)
    anchors = {path: path.read_bytes() for path in tmp_path.glob("anchors/*")}
    clean_up(AuditConfig(folder=str(tmp_path), retention_bytes=1), time.time())
    for path in anchors if anchors_remain else ():  # as on append-only storage
        path.write_bytes(anchors[path])
    assert statuses(tmp_path) == ["expired", "expired", "intact"]
    assert (await run(f"audit --verify --folder {tmp_path}")).stdout.endswith("expired files 2\n")
    clean_up(AuditConfig(folder=str(tmp_path)), time.time() + 191 * DAY_S)
    lines = (await run(f"audit --verify --json --folder {tmp_path}")).stdout.splitlines()
    assert [json.loads(line)["expired"].rpartition("_")[2] for line in lines] == ["bytes", "bytes", "days"]
    assert not list(tmp_path.glob("index/*"))


async def test_a_file_is_kept_if_its_expiry_cannot_be_recorded(tmp_path):
    names = await three_files(tmp_path)
    (tmp_path / "anchors/expired").mkdir()
    clean_up(AuditConfig(folder=str(tmp_path)), time.time() + 191 * DAY_S)
    assert list(list_log_files(tmp_path)) == names


def test_a_line_cut_short_by_a_full_disk_does_not_spoil_the_next(tmp_path):
    for name in ("a.anchor", "expired"):
        (tmp_path / name).write_bytes(b"format_version 2\n0123")
    append_anchor(tmp_path, "a", ChainHead(b"f" * 32, 7), sealed=False)
    append_expired(tmp_path, "a b", 0, "retention_days", 7.5)
    assert read_anchors(tmp_path, "a").hashes == {7: b"f" * 32}
    assert read_expired(tmp_path) == {"a b": Expiry("1970-01-01T00:00:00Z by audit.retention_days", 7.5)}


async def test_a_log_of_format_version_1_verifies_beside_a_new_one(tmp_path):
    name = "20260101T000000000000-00000000"
    lines, head = ChainHead(name.encode()).extended([{"format_version": 1, "kind": "file", "router": "r"}])
    await three_files(tmp_path)
    (tmp_path / f"{name}.log").write_bytes(lines)
    (tmp_path / f"anchors/{name}.anchor").write_bytes(b"format_version 1\n%b 1 sealed\n" % head.digest)
    assert (statuses(tmp_path), findings(tmp_path)) == (["intact"] * 4, [])


async def test_anchors_advance_during_a_slow_clean_up(tmp_path):
    started, finish = threading.Event(), threading.Event()

    def slow_clean_up(config, now):
        started.set()
        finish.wait(FOREVER_S)

    writer = AuditWriter(AuditConfig(folder=str(tmp_path), fsync_s=0.01), {}, clean_up=slow_clean_up)
    try:
        await until(started.is_set, "the clean-up")
        await write(writer)
        [name] = list_log_files(tmp_path)
        await until(lambda: 2 in read_anchors(tmp_path / "anchors", name).hashes, "the record's anchor")
    finally:
        finish.set()
        await writer.close()
