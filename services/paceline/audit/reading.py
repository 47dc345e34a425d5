"""Reconstruct responses from an audit log. There is no index, so every query scans all files."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from paceline.audit.chain import list_log_files, read_log_lines
from paceline.audit.records import SOURCE_LETTERS, Record
from paceline.types.errors import InvalidRequest, NotFound

_SOURCES = {letter: source.name.lower() for source, letter in SOURCE_LETTERS.items()}
_ROUND = b'{"kind":"round","session":"'


@dataclass(frozen=True, slots=True)
class AuditedToken:
    """One output token. ``model`` is its author: the draft model if it was accepted, otherwise the target."""

    index: int
    id: int | None
    text: str | None
    source: str
    model: str
    fingerprint: str
    drafter: str
    position: int | None  # Position of the draft token that was accepted or corrected.
    confidence: float | None  # The drafter's confidence in that draft token.
    round: int
    pairing: Record


@dataclass(slots=True)
class AuditedResponse:
    """One session as one router recorded it. ``_merge_resumed`` combines the parts of a resumed session."""

    request: Record
    router: Record  # The header record of its log file.
    rounds: list[tuple[Record, Record]] = field(default_factory=list)  # (round record, its pairing)
    pairing: Record = field(default_factory=dict)  # The latest pairing.
    end: Record = field(default_factory=dict)  # Empty if it is still running or its router crashed.
    decisions: list[Record] = field(default_factory=list)  # Guardrail decisions made while it ran.
    resumes: list[Record] = field(default_factory=list)

    @property
    def outcome(self) -> str:
        return str(self.end.get("finish") or self.end.get("error") or "unfinished")

    def tokens(self) -> list[AuditedToken]:
        """Return the tokens in order. If two routers committed an index, the client received the later token."""
        found = {token.index: token for record, pairing in self.rounds for token in _tokens(record, pairing)}
        return [found[index] for index in sorted(found)]


def _tokens(record: Record, pairing: Record) -> Iterator[AuditedToken]:
    for position, letter in enumerate(record["sources"]):
        accepted = letter == "A"
        verified = letter in "AC"
        model = record["proposer"] if accepted else pairing.get("model", "")
        key = "fingerprint" if not accepted else "draft_fingerprint" if model == pairing.get("draft_model") else ""
        columns = (record.get(name, ())[position:] for name in ("ids", "texts", "permille"))
        token_id, text, permille = (column[0] if column else None for column in columns)
        yield AuditedToken(
            index=record["index"] + position,
            id=token_id,
            text=text,
            source=_SOURCES[letter],
            model=model,
            fingerprint=pairing.get(key, ""),
            drafter=record.get("drafter", ""),
            position=position if verified else None,
            confidence=permille / 1000 if verified and permille is not None else None,
            round=record["round"],
            pairing=pairing,
        )


def require_files(folder: Path) -> dict[str, Path]:
    """Return the folder's log files. Raises InvalidRequest if there are none."""
    files = list_log_files(folder)
    if not files:
        hint = "routers write it to the folder set in audit.folder"
        raise InvalidRequest("folder", expected="an audit log", got=str(folder), hint=hint)
    return files


def read_events(
    folder: Path, wanted: Callable[[Record], bool], *, rounds: bool = True
) -> Iterator[tuple[AuditedResponse, Record]]:
    """Yield each record of the ``wanted`` requests with its response so far, whose ``rounds`` stay empty.

    Unreadable lines are skipped; ``chain.verify`` reports them. Raises InvalidRequest and OSError.
    """
    by_router: dict[str, dict[str, AuditedResponse]] = {}  # By router, then session.
    for path in require_files(folder).values():
        header: Record = {}
        sessions: dict[str, AuditedResponse] = {}
        for line in read_log_lines(path):
            with suppress(ValueError, LookupError, TypeError):
                body = line.split(b" ", 2)[2]
                if body.startswith(_ROUND) and not (rounds and body.split(b'"', 8)[7].decode() in sessions):
                    continue  # Most lines are rounds of other sessions, so skip parsing them.
                record = json.loads(body)
                if record["kind"] == "file":
                    header, sessions = record, by_router.setdefault(record["router"], {})
                elif record["kind"] == "request" and wanted(record):
                    sessions[record["session"]] = AuditedResponse(record, header)
                if (response := _apply_record(sessions, record)) is not None:
                    yield response, record


def _apply_record(sessions: dict[str, AuditedResponse], record: Record) -> AuditedResponse | None:
    if record["kind"] == "decision":
        for running in sessions.values():
            running.decisions.append(record)
    response = sessions.get(record.get("session", ""))
    if response is not None and record["kind"] == "pairing":
        response.pairing = {name: value for name, value in record.items() if name not in {"kind", "session"}}
    elif response is not None and record["kind"] == "end":
        sessions.pop(record["session"]).end = record
    return response


def read_responses(folder: Path, wanted: Callable[[Record], bool]) -> list[AuditedResponse]:
    """Load the ``wanted`` responses with their rounds into memory, ordered by request time."""
    parts = []
    for response, record in read_events(folder, wanted):
        if record["kind"] == "request":
            parts.append(response)
        elif record["kind"] == "round":
            response.rounds.append((record, response.pairing))
    return _merge_resumed(parts)


def _merge_resumed(parts: list[AuditedResponse]) -> list[AuditedResponse]:
    """Merge resumed parts. The caller supplies the session id, so tenant, prompt, options and choice must match too."""
    merged: dict[str, AuditedResponse] = {}
    for part in sorted(parts, key=lambda part: part.request["time"]):
        key = json.dumps([part.request[name] for name in ("session", "tenant", "prompt_hash", "options", "choice")])
        first = merged.setdefault(key, part)
        if first is not part:
            first.rounds += part.rounds
            first.decisions += part.decisions
            first.resumes.append(part.request)
            first.end = part.end
            first.pairing = part.pairing or first.pairing
    return list(merged.values())


def find_responses(folder: Path, request_id: str, tenant: str | None = None) -> list[AuditedResponse]:
    """Return one response per choice and per use of the request id. Raises NotFound if there is none."""
    found = read_responses(folder, lambda req: req["request_id"] == request_id and tenant in {None, req["tenant"]})
    if not found:
        raise NotFound(f"request {request_id} is not in {folder}; `paceline audit --since 1h` lists the latest")
    return found
