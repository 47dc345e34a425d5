"""A request is logged or refused, and `paceline usage` fails for exactly the periods that lack records."""

import asyncio
import json
import math
import os
import shutil
import time
from datetime import UTC, datetime

import pytest
from paceline.common.config.router import AuditConfig
from paceline.common.types.errors import Unavailable
from paceline.router.audit.anchors import append_anchor
from paceline.router.audit.chain import NAME_TIME, ChainHead, is_being_written, list_log_files
from paceline.router.audit.retention import DAY_S, clean_up
from paceline.router.auditor import MAX_BLOCKED_S

from tests.support.skipping_loop import SkippingLoop
from tests.support.waiting import until
from tests.unit.cli.provenance.kit import run, watched
from tests.unit.cli.provenance.test_audit_log import Disk, auditor_with_session, writer_of
from tests.unit.cli.provenance.test_unaudited import http, unwritable
from tests.unit.telemetry.telemetry_kit import completed

MIDNIGHT = datetime(2026, 3, 1, tzinfo=UTC).timestamp()


def at(hour):
    return MIDNIGHT + 3600 * hour


def request(hour, *, ended=True):
    session = {"session": f"s{hour}", "time": at(hour)}
    blank = dict.fromkeys(("request_id", "domain", "prompt_version", "trace_id", "prompt_hash"), "")
    fields = {"tenant": "a", "model": "m", "choice": 0, "content": "ids", "resumed_at": 0, "options": {}, "prompt": [1]}
    end = {"kind": "end", **session, "finish": "stop", "delivered_tokens": 2}
    return [{"kind": "request", **session, **blank, **fields}, *[end] * ended]


def write_file(folder, start, end, records, *, previous=None, sealed=True, mode="block", router="r"):
    """Write a file as a router would have between two hours, and return its path."""
    name = f"{datetime.fromtimestamp(at(start), UTC):{NAME_TIME}}-0000000{len(router)}"
    settings = {"audit": {"on_write_error": mode, "fsync_s": 1.0}}
    header = {"format_version": 2, "kind": "file", "router": router, "config": settings}
    link = {"previous": {"file": previous.stem}} if previous else {}
    data, head = ChainHead(name.encode()).extended([header | link, *records])
    (folder / "anchors").mkdir(exist_ok=True)
    (path := folder / f"{name}.log").write_bytes(data)
    append_anchor(folder / "anchors", name, head, sealed=sealed)
    for written in (path, anchor_of(path)):
        os.utime(written, (at(end), at(end)))
    return path


def anchor_of(path):
    return path.parent / "anchors" / f"{path.stem}.anchor"


async def usage(folder, since=None, until=None, options="--json"):
    for name, hour in (("since", since), ("until", until)):
        if hour is not None:
            options += f" --{name} {datetime.fromtimestamp(at(hour), UTC).isoformat()}"
    return await run(f"usage --folder {folder} {options}")


async def exit_codes(folder, *periods):
    return [(await usage(folder, *period)).exit_code for period in periods]


@pytest.fixture
def middle(tmp_path):
    """The second of one router's three files, each of ten hours. Another router's file spans them all."""
    first = write_file(tmp_path, 0, 10, request(5))
    second = write_file(tmp_path, 10, 20, request(12) + request(15), previous=first)
    write_file(tmp_path, 20, 30, request(25), previous=second)
    write_file(tmp_path, 1, 24, request(16), router="other")
    return second


def corrupt_after_compression(path):
    clean_up(AuditConfig(folder=str(path.parent)), at(31))
    path.with_suffix(".log.zst").write_bytes(b"garbage")


DAMAGE = {
    "deleted": lambda path: path.unlink(),
    "deleted with its anchor": lambda path: (path.unlink(), anchor_of(path).unlink()),
    "renamed": lambda path: path.rename(path.with_name("old.log")),
    "emptied": lambda path: path.write_bytes(b""),
    "cut after a line": lambda path: path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:3])),
    "cut within a line": lambda path: path.write_bytes(path.read_bytes()[:-9]),
    "a request garbled": lambda path: path.write_bytes(path.read_bytes().replace(b'"request"', b'"reqest"')),
    "not decompressible": corrupt_after_compression,
    "without its anchor": lambda path: anchor_of(path).unlink(),
    "in a newer format": lambda path: path.write_bytes(path.read_bytes().replace(b'version":2', b'version":9')),
}


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_damaged_file_fails_its_own_period_only(middle, damage):
    DAMAGE[damage](middle)
    periods = [(None, None), (14, 16), (None, 11), (19, None), (None, 10), (21, None)]
    assert await exit_codes(middle.parent, *periods) == [1, 1, 1, 1, 0, 0]


@pytest.mark.parametrize("options", ["", "--csv", "--json", "--tenant a --by day"])
async def test_every_format_reports_a_loss(middle, options):
    intact = await usage(middle.parent, options=options)
    assert (intact.exit_code, intact.stderr) == (0, "")
    middle.unlink()
    result = await usage(middle.parent, options=options)
    assert result.exit_code == 1
    assert f"records from 2026-03-01 10:00:00 to 2026-03-01 20:00:00 may be lost: {middle.stem}" in result.stderr
    if options == "--json":
        reports = [json.loads(each.stdout) for each in (intact, result)]
        assert [(report["complete"], report["total"]["responses"]) for report in reports] == [(True, 5), (False, 3)]


async def test_a_record_that_was_moved_to_another_period_fails_that_one_too(middle):
    middle.write_bytes(middle.read_bytes().replace(b"%d" % at(12), b"%d" % at(2)))
    assert await exit_codes(middle.parent, (1, 3), (4, 9)) == [1, 0]


async def test_expired_files_fail_a_period_that_is_asked_for(middle):
    clean_up(AuditConfig(folder=str(middle.parent), retention_days=1), at(45))
    assert await exit_codes(middle.parent, (0, None), (None, 15), (19, 30), (21, None), (-9, -1)) == [1, 1, 1, 0, 0]
    retained = await usage(middle.parent)
    assert (retained.exit_code, json.loads(retained.stdout)["total"]["responses"]) == (0, 2)
    assert "deleted records up to 2026-03-01 20:00:00" in retained.stderr


async def test_an_expiry_by_an_earlier_release_ends_with_the_next_file(middle):
    DAMAGE["deleted with its anchor"](middle)
    (middle.parent / "anchors/expired").write_text(f"{middle.stem} 2026-09-09T00:00:00Z retention_days\n")
    assert await exit_codes(middle.parent, (19, None), (21, None)) == [1, 0]


@pytest.mark.parametrize(("mode", "outage"), [("block", 0), ("degrade", 1)])
async def test_an_unsealed_file_fails_the_time_in_which_its_router_may_have_served(tmp_path, mode, outage):
    write_file(tmp_path, 0, 10, request(2) + request(10), sealed=False, mode=mode)
    assert await exit_codes(tmp_path, (100, None)) == [outage]
    write_file(tmp_path, 90, 95, request(91))
    assert await exit_codes(tmp_path, (0, 9), (9, 11), (80, 85), (90.5, None)) == [0, 1, outage, 0]


async def test_a_request_that_was_running_at_a_loss_fails_the_period_of_its_arrival(tmp_path):
    write_file(tmp_path, 0, 10, request(2) + request(8, ended=False) + request(10), sealed=False)
    assert await exit_codes(tmp_path, (0, 7), (7, 9)) == [0, 1]


async def test_dropped_records_fail_the_time_of_the_gap(tmp_path):
    gap = {"kind": "gap", "time": at(6), "records": 3}
    write_file(tmp_path, 0, 10, [*request(1), *request(4), gap, *request(8)], mode="degrade")
    assert await exit_codes(tmp_path, (0, 3), (5, 5.5), (7, None)) == [0, 1, 0]


async def test_a_stop_on_a_full_disk_fails_the_period(tmp_path):
    writer = writer_of(tmp_path, disk := Disk(), on_write_error="degrade")
    await writer.open()
    disk.capacity = 0
    writer.append(request(0))
    await until(lambda: "No space" in writer.failure)
    await writer.close(0.01)
    await until(lambda: not any(map(is_being_written, list_log_files(tmp_path).values())))
    assert (await run(f"usage --folder {tmp_path} --since 1h")).exit_code == 1


async def test_by_default_what_is_served_is_billed_and_a_removed_folder_is_a_loss(tmp_path):
    folder, body = tmp_path / "log", {"prompt": "a", "max_tokens": 2}
    async with watched(folder, audit={"fsync_s": 0.02}) as env, http(env) as client:
        assert (await client.post("/v1/completions", json=body)).status_code == 200
        running = await usage(folder)
        assert (running.exit_code, json.loads(running.stdout)["total"]["responses"]) == (0, 1)
        with unwritable(folder):
            await until(env.router.refusal)
            assert (await client.post("/v1/completions", json=body)).status_code == 503
        await until(lambda: not env.router.refusal())
        restored_at = datetime.now(UTC).isoformat()
        assert (await client.post("/v1/completions", json=body)).status_code == 200
    assert (await usage(folder)).exit_code == 1
    later = await usage(folder, options=f"--json --since {restored_at}")
    assert (later.exit_code, json.loads(later.stdout)["total"]["responses"]) == (0, 1)


def test_a_running_request_without_a_time_limit_waits_for_a_bounded_time(tmp_path):
    async def wait():
        (disk := Disk()).capacity = 0
        auditor = auditor_with_session(writer_of(tmp_path, disk), blocking=True)
        waiting = asyncio.create_task(auditor.wait_recorded("s", completed(), math.inf))
        await until(lambda: auditor.refusal)
        asyncio.get_running_loop().skipped_s += MAX_BLOCKED_S
        with pytest.raises(Unavailable, match="audit log cannot be written"):
            await waiting
        await auditor.writer.close(0.01)

    asyncio.run(wait(), loop_factory=SkippingLoop)


async def test_other_files_in_the_folder_are_neither_counted_nor_cleaned_up(middle):
    folder = middle.parent
    shutil.copy(middle, folder / f"{middle.stem} copy.log")
    for name in ("app.log", "app.part", "old.log.zst"):
        (folder / name).write_text("mine\n")
    result = await usage(folder)
    assert (result.exit_code, json.loads(result.stdout)["total"]["responses"]) == (0, 5)
    for now in (time.time(), time.time() + 999 * DAY_S):
        clean_up(AuditConfig(folder=str(folder)), now)
    assert [(folder / name).read_text() for name in ("app.log", "app.part", "old.log.zst")] == ["mine\n"] * 3
