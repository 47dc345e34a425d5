"""Checks log files against their hash chains, their anchors and one another."""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, get_args

from paceline.common.types.errors import InvalidRequest
from paceline.router.audit.anchors import ANCHOR, Anchors, read_anchors, read_expired
from paceline.router.audit.chain import (
    COMPRESSED,
    LOG,
    NAME,
    CorruptFile,
    chain_hash,
    is_being_written,
    list_log_files,
    parse_line,
    read_log_lines,
)
from paceline.router.audit.index import build_index, load_index
from paceline.router.audit.records import Record

Status = Literal["intact", "expired", "unverified", "lost", "tampered"]
STATUSES: tuple[Status, ...] = get_args(Status)  # in order of severity
_REWRITTEN = "does not match its anchor: the chain was rewritten"


class ChainCheck:
    """Checks one file's lines in order. Its methods return a finding, or an empty string."""

    def __init__(self, name: str, anchors: Anchors) -> None:
        self.number = 0
        self.at_anchor = False  # The latest line matches an anchor, which confirms an unbroken chain before it.
        self.last_anchored = max(anchors.hashes, default=0)
        self._anchors = anchors
        # After a changed line, either its stored or its recomputed hash may be the original, so both are candidates.
        self._previous: tuple[bytes, ...] = (name.encode(),)

    def check(self, line: bytes) -> str:
        digest, _, rest = line.partition(b" ")
        self.number += 1
        expected = [chain_hash(candidate, rest) for candidate in self._previous]
        finding = "" if digest in expected else self._describe_break(digest, rest)
        self._previous = (digest, expected[0]) if finding else (digest,)
        anchor = self._anchors.hashes.get(self.number)
        self.at_anchor = anchor == digest
        return finding or ("" if anchor is None or self.at_anchor else f"record {self.number} {_REWRITTEN}")

    def skip(self, count: int, last_line: bytes) -> None:
        """Pass over lines unchecked. Their last hash need not be trusted: the chain must still reach an anchor."""
        self.number += count
        self._previous = (last_line.partition(b" ")[0],)

    def finish(self) -> str:
        number, last = self.number, self.last_anchored
        if number < last:
            return f"its tail is cut off: {_describe_range(number + 1, last)} missing"
        if number > last and self._anchors.sealed:
            return f"{_describe_range(last + 1, number)} added after it was sealed"
        return ""

    def _describe_break(self, digest: bytes, rest: bytes) -> str:
        number = self.number
        number_text, _, body = rest.partition(b" ")
        stored = int(number_text) if number_text.isdigit() and len(number_text) < 20 else number
        renumbered = any(chain_hash(candidate, b"%d %b" % (number, body)) == digest for candidate in self._previous)
        if stored <= number or renumbered:
            return f"record {number} was changed"
        self.number = stored
        return f"{_describe_range(number, stored - 1)} missing"


def _describe_range(first: int, last: int) -> str:
    return f"record {first} is" if first == last else f"records {first} to {last} are"


@dataclass(slots=True)
class Timeline:
    """What a file, and its successor, tell about the times of any records that it lacks."""

    header: Record = field(default_factory=dict)
    successor: str = ""
    last_record_at: float | None = None
    gaps: list[tuple[float | None, float]] = field(default_factory=list)  # From the record before each gap record.
    unsealed: bool = False
    damaged: bool = False  # It has a finding other than its gaps and its missing seal.


@dataclass(slots=True)
class FileVerification:
    """The result of verifying one log file. But for ``timeline``, the fields are the keys of ``--verify --json``."""

    name: str
    status: Status = "intact"
    records: int = 0
    unanchored: int = 0  # Records after the last anchor, whose loss could not be detected.
    dropped: int = 0  # Records that the router reported as dropped.
    expired: str = ""  # When and why retention deleted it.
    findings: list[str] = field(default_factory=list)
    timeline: Timeline = field(default_factory=Timeline)

    def add(self, status: Status, finding: str, *, damaged: bool = True) -> None:
        if finding:
            self.status = max(self.status, status, key=STATUSES.index)
            self.findings.append(finding)
            self.timeline.damaged |= damaged


def verify(
    folder: Path,
    anchors: Path,
    since: float = 0.0,
    on_file: Callable[[], object] = lambda: None,
    also: Collection[str] = (),
) -> list[FileVerification]:
    """Verify every file that exists, has an anchor, has expired or is named by another file.

    With ``since``, only the files modified since then, those in ``also``, and any missing files that they name.
    """
    run = _Verification(folder, anchors)
    paths = [*list_log_files(folder).items(), *((path.stem, path) for path in anchors.glob(f"*{ANCHOR}"))]
    recent = {name for name, path in paths if name in also or _modified_since(path, since)}
    skipped = {name for name, _ in paths} - recent
    for name in sorted(recent if since else recent | run.expired.keys()):
        run.verify_file(name)
        on_file()
    for name in sorted(run.named_by.keys() - run.results.keys() - skipped):
        run.verify_file(name)
    run.check_links()
    return [run.results[name] for name in sorted(run.results)]


def _modified_since(path: Path, since: float) -> bool:
    with suppress(FileNotFoundError):
        return not since or path.stat().st_mtime >= since
    return True


def _time_of(line: bytes) -> float | None:
    time_s = parse_line(line).get("time")
    return time_s if isinstance(time_s, int | float) else None


class _Verification:
    def __init__(self, folder: Path, anchors: Path) -> None:
        self.results: dict[str, FileVerification] = {}
        self.expired = read_expired(anchors)
        self.named_by: dict[str, str] = {}
        self._folder = folder
        self._anchors = anchors
        self._last_hashes: dict[str, str] = {}
        self._links: list[tuple[str, Record]] = []  # (a file, what its header says of its predecessor)

    def verify_file(self, name: str) -> None:
        result = self.results[name] = FileVerification(name)
        plain, compressed = self._folder / f"{name}{LOG}", self._folder / f"{name}{COMPRESSED}"
        try:
            # The lock, then the anchors, then the log: a router advances them in the opposite order.
            is_open = is_being_written(plain)
            anchors = read_anchors(self._anchors, name)
            if plain.exists() or compressed.exists():
                self._verify_present(result, compressed if compressed.exists() else plain, anchors, is_open=is_open)
            else:
                self._explain_missing(result, anchors)
        except CorruptFile as error:
            result.add("tampered", f"after record {result.records}: {error}")
        except (OSError, InvalidRequest) as error:
            result.add("unverified", f"not verified: {error}")

    def _explain_missing(self, result: FileVerification, anchors: Anchors) -> None:
        if result.name not in self.expired:
            self.expired = read_expired(self._anchors)  # It may have expired during this run.
        if result.name in self.expired:
            result.status, result.expired = "expired", self.expired[result.name].description
        elif anchors.found:
            result.add("lost", f"the file is missing, with at least {max(anchors.hashes, default=0)} records")
        else:
            result.add("lost", f"the file and its anchor are missing; {self.named_by.get(result.name)} names it")

    def _verify_present(self, result: FileVerification, path: Path, anchors: Anchors, *, is_open: bool) -> None:
        chain, line, timed_line = ChainCheck(result.name, anchors), b"", b""
        for line in read_log_lines(path):
            result.records += 1
            if finding := chain.check(line):
                result.add("tampered", "" if result.findings and finding.endswith(_REWRITTEN) else finding)
            elif b' {"kind":"gap"' in line or b' {"kind":"files"' in line or chain.number == 1:
                self._note(result, parse_line(line), timed_line)
            if b'"time":' in line:
                timed_line = line
        result.timeline.last_record_at = _time_of(timed_line)
        result.add("tampered", chain.finish())
        result.unanchored = max(0, chain.number - chain.last_anchored)
        if not result.findings and not is_open:
            self._last_hashes[result.name] = line.partition(b" ")[0].decode()
            if (stored := load_index(path)) is not None and stored != build_index(path):
                result.add("tampered", "its index was changed")
        if result.dropped:
            result.add("lost", f"its router dropped {result.dropped} records that it could not write", damaged=False)
        if not anchors.found and result.records:
            result.add("unverified", f"it has no anchor in {self._anchors}")
        elif not (anchors.sealed or is_open):
            cause = "its router was killed or could not write"
            finding = f"it was not sealed: {cause}, so any records after {chain.number} are lost"
            result.add("lost", finding, damaged=False)
            result.timeline.unsealed = True

    def _note(self, result: FileVerification, record: Record, timed_line: bytes) -> None:
        """Collect what a record says about lost records and other files."""
        with suppress(LookupError, TypeError):
            names = record["names"] if record["kind"] == "files" else []
            if record["kind"] == "gap":
                result.dropped += record["records"]
                result.timeline.gaps.append((_time_of(timed_line), record["time"]))
            elif record["kind"] == "file":
                result.timeline.header = record
            if "previous" in record:
                names = [record["previous"]["file"]]
                self._links.append((result.name, record["previous"]))
            for name in filter(NAME.fullmatch, names):
                self.named_by.setdefault(name, result.name)

    def check_links(self) -> None:
        for successor, link in self._links:
            result = self.results.get(str(link["file"]))
            if result is None:
                continue
            result.timeline.successor = successor
            if result.status == "expired":
                continue
            if link.get("displaced"):
                result.add("lost", "it was deleted, replaced or truncated while its router had it open")
            elif link.get("records") and self._last_hashes.get(result.name, link.get("hash")) != link.get("hash"):
                result.add("tampered", f"it does not end with the hash that {successor} recorded")
