"""Finds the periods for which an audit log lacks records, or cannot show that it has them all."""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paceline.common.types.errors import InvalidRequest
from paceline.router.audit.anchors import ANCHOR, read_anchors, read_expired
from paceline.router.audit.chain import created_at, list_log_files
from paceline.router.audit.retention import DAY_S
from paceline.router.audit.verification import FileVerification, verify

_MAX_FILE_AGE_S = DAY_S + 60  # A router starts a new file at its first write or fsync after a day.


@dataclass(frozen=True, slots=True)
class Loss:
    """Records of the time from ``start`` to ``end`` may be missing."""

    file: str
    start: float
    end: float  # infinite if it is unknown
    reason: str
    expired: bool = False

    def affects(self, until: float, unfinished: Sequence[float]) -> bool:
        """Return whether it affects requests before ``until``, given the arrival times of those that have no end."""
        return self.start < until or any(self.start - DAY_S <= arrival <= self.end for arrival in unfinished)


def find_losses(folder: Path, anchors: Path, since: float) -> list[Loss]:
    """Return the losses that end at or after ``since``, earliest first. This verifies the files of that time."""
    logs = list_log_files(folder)
    # A router may have gone on serving long after its last write.
    unsealed = [name for name in logs if not _is_sealed(anchors, name)]
    files = {file.name: file for file in verify(folder, anchors, since, also=unsealed)}
    losses = [loss for file in files.values() for loss in _losses_of(file, logs, anchors)]
    for name, expiry in read_expired(anchors).items():
        if name not in logs:
            end = min(expiry.written_until, _succeeded_at(files.get(name)), created_at(name) + _MAX_FILE_AGE_S)
            losses.append(Loss(name, created_at(name), end, f"it was deleted at {expiry.description}", expired=True))
    return sorted((loss for loss in losses if loss.end >= since), key=lambda loss: loss.start)


def _is_sealed(anchors: Path, name: str) -> bool:
    with suppress(OSError, InvalidRequest):  # Verification reports these.
        return read_anchors(anchors, name).sealed
    return False


def _losses_of(file: FileVerification, logs: dict[str, Path], anchors: Path) -> Iterator[Loss]:
    timeline, created, reason = file.timeline, created_at(file.name), "; ".join(file.findings)
    if timeline.damaged:
        yield Loss(file.name, created, _ended_at(file, logs, anchors), reason)
        return
    for start, end in timeline.gaps:  # Without an earlier record, the gap began in the router's previous file.
        yield Loss(file.name, created - DAY_S if start is None else start, end, reason)
    if timeline.unsealed:
        yield Loss(file.name, timeline.last_record_at or created, _ended_at(file, logs, anchors), reason)


def _succeeded_at(file: FileVerification | None) -> float:
    return created_at(file.timeline.successor) if file is not None and file.timeline.successor else math.inf


def _ended_at(file: FileVerification, logs: dict[str, Path], anchors: Path) -> float:
    """Return the latest time at which the file's router can have served a request that belongs in it."""
    if (succeeded_at := _succeeded_at(file)) < math.inf:
        return succeeded_at
    anchored_at = _modified_at(anchors / f"{file.name}{ANCHOR}")
    if _is_sealed(anchors, file.name):
        return anchored_at
    written_at = max(anchored_at, _modified_at(logs.get(file.name)))
    with suppress(LookupError, TypeError):
        settings = file.timeline.header["config"]["audit"]
        if settings["on_write_error"] == "block":  # Only a power failure loses what such a router has delivered.
            return written_at + float(settings["fsync_s"])
    if not written_at:  # Only its name is known.
        return created_at(file.name) + _MAX_FILE_AGE_S
    # A later file shows that the folder was writable again, so a surviving router would have caught up by then.
    return min((time_s for time_s in map(created_at, logs) if time_s > written_at), default=math.inf)


def _modified_at(path: Path | None) -> float:
    with suppress(OSError):
        return path.stat().st_mtime if path else 0.0
    return 0.0
