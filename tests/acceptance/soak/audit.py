"""Checks the audit log's integrity and outputs, and reads from it which workers served which sessions."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from paceline.router.audit.anchors import anchor_folder
from paceline.router.audit.chain import list_log_files, parse_line, read_log_lines
from paceline.router.audit.reading import read_events
from paceline.router.audit.records import hash_tokens
from paceline.router.audit.verification import FileVerification, verify

from tests.acceptance.overload.calls import REQUEST_ID_PREFIX
from tests.acceptance.soak.cluster import Member
from tests.acceptance.soak.findings import check_none
from tests.acceptance.soak.traffic import Exchange


@dataclass(slots=True)
class Session:
    """A choice as one router recorded it."""

    request_id: str
    choice: int
    router_host: str
    started_at: float
    ended_at: float = 0.0  # stays 0 if its router was killed
    output_hash: str = ""  # only if it completed
    workers: set[str] = field(default_factory=set)  # incarnations
    last_workers: tuple[str, ...] = ()

    def used(self, member: Member) -> bool:
        return member.host == self.router_host or member.ready.incarnation in self.workers


def read_sessions(folder: Path) -> list[Session]:
    """Return all sessions but the crowd's, which run on verifiers of their own."""
    sessions: list[Session] = []
    running: dict[int, Session] = {}
    for response, record in read_events(folder, lambda _: True, rounds=False):
        if record["kind"] == "request":
            host = response.router["config"]["grpc_host"]
            sessions.append(Session(record["request_id"], record["choice"], host, record["time"]))
            running[id(response)] = sessions[-1]
        elif record["kind"] == "pairing":
            session = running[id(response)]
            session.last_workers = record["verifier_incarnation"], record["draft_incarnation"]
            session.workers.update(session.last_workers)
        elif record["kind"] == "end":
            session = running.pop(id(response))
            session.ended_at = record["time"]
            session.output_hash = record["answer_hash"] if response.outcome in ("stop", "length") else ""
    return [session for session in sessions if not session.request_id.startswith(REQUEST_ID_PREFIX)]


def check_audit(
    folder: Path, sessions: Sequence[Session], exchanges: Sequence[Exchange], members: Sequence[Member]
) -> bool:
    files = verify(folder, anchor_folder(folder, None))
    statuses = ", ".join(f"{count} {status}" for status, count in Counter(file.status for file in files).items())
    killed = {member.host for member in members if member.killed and member.ready.http}
    print(
        f"\naudit log: {sum(file.records for file in files)} records; files: {statuses}; {len(killed)} routers killed"
    )
    met = check_none("audit finding but the unsealed files of killed routers", _unexplained(folder, files, killed))
    expected = {exchange.request.request_id: exchange.expected for exchange in exchanges}
    completed = [session for session in sessions if session.output_hash]
    wrong = (item for item in completed if item.output_hash != hash_tokens(expected[item.request_id][item.choice]))
    return check_none(f"wrong output among {len(completed)} in the audit log", wrong) and met


def _unexplained(folder: Path, files: Sequence[FileVerification], killed_hosts: set[str]) -> Iterator[str]:
    paths = list_log_files(folder)
    for file in files:
        for finding in file.findings:
            if not (finding.startswith("it was not sealed") and _router_host(paths[file.name]) in killed_hosts):
                yield f"{file.name}: {finding}"


def _router_host(path: Path) -> str:
    return str(parse_line(next(read_log_lines(path)))["config"]["grpc_host"])
