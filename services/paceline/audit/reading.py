"""Answers, put together again from an audit log. There is no index: a question reads all files."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from paceline.audit.chain import files_of, lines_of
from paceline.audit.records import LETTERS, Record
from paceline.nouns.errors import InvalidRequest, NotFound

_SOURCES = {letter: source.name.lower() for source, letter in LETTERS.items()}
_ROUND = b'{"kind":"round","session":"'


@dataclass(frozen=True, slots=True)
class AuditedToken:
    """Its ``model`` is who wrote it: the proposer of an accepted one, else the verifier."""

    index: int
    id: int | None
    text: str | None
    source: str
    model: str
    fingerprint: str
    drafter: str
    position: int | None  # of the draft that it is, or stands in for
    confidence: float | None  # in that draft
    round: int
    pairing: Record


@dataclass(slots=True)
class AuditedAnswer:
    """One session as one router saw it; ``joined`` makes one of those that were resumed."""

    request: Record
    router: Record  # the first record of its file
    rounds: list[tuple[Record, Record]] = field(default_factory=list)  # each with its pairing
    pairing: Record = field(default_factory=dict)  # the last
    end: Record = field(default_factory=dict)  # empty: its router died, or it is under way
    decisions: list[Record] = field(default_factory=list)  # of guardrails, while it ran
    resumes: list[Record] = field(default_factory=list)

    @property
    def outcome(self) -> str:
        return str(self.end.get("finish") or self.end.get("error") or "unfinished")

    def tokens(self) -> list[AuditedToken]:
        """In order. Where two routers committed one, the client has the later one's."""
        found = {token.index: token for each in self.rounds for token in _tokens(*each)}
        return [found[index] for index in sorted(found)]


def _tokens(record: Record, pairing: Record) -> Iterator[AuditedToken]:
    for place, letter in enumerate(record["sources"]):
        drafted, judged = letter == "A", letter in "AC"
        model = record["proposer"] if drafted else pairing.get("model", "")
        own = "fingerprint" if not drafted else "draft_fingerprint" if model == pairing.get("draft_model") else ""
        token, text, permille = ((record.get(name, ())[place:] or [None])[0] for name in ("ids", "texts", "permille"))
        yield AuditedToken(
            record["index"] + place, token, text, _SOURCES[letter], model, pairing.get(own, ""),
            record.get("drafter", ""), place if judged else None,
            permille / 1000 if judged and permille is not None else None, record["round"], pairing,
        )  # fmt: skip


def require_files(folder: Path) -> dict[str, Path]:
    """Raises InvalidRequest if there are none."""
    files = files_of(folder)
    if not files:
        hint = "a router writes one where audit.folder says"
        raise InvalidRequest("folder", expected="an audit log", got=str(folder), hint=hint)
    return files


def events(
    folder: Path, wanted: Callable[[Record], bool], *, rounds: bool = True
) -> Iterator[tuple[AuditedAnswer, Record]]:
    """The records of requests that are wanted, file by file, each with its answer as far as it is known, rounds left
    out. Lines that can't be read are passed over; ``chain.verify`` names them. Raises InvalidRequest and OSError."""
    under_way: dict[str, dict[str, AuditedAnswer]] = {}  # by router and session
    for path in require_files(folder).values():
        header: Record = {}
        sessions: dict[str, AuditedAnswer] = {}
        for line in lines_of(path):
            with suppress(ValueError, LookupError, TypeError):
                body = line.split(b" ", 2)[2]
                if body.startswith(_ROUND) and not (rounds and body.split(b'"', 8)[7].decode() in sessions):
                    continue  # most lines, and not worth parsing
                record = json.loads(body)
                if record["kind"] == "file":
                    header, sessions = record, under_way.setdefault(record["router"], {})
                elif record["kind"] == "request" and wanted(record):
                    sessions[record["session"]] = AuditedAnswer(record, header)
                if (answer := _noted(sessions, record)) is not None:
                    yield answer, record


def _noted(sessions: dict[str, AuditedAnswer], record: Record) -> AuditedAnswer | None:
    if record["kind"] == "decision":
        for each in sessions.values():
            each.decisions.append(record)
    answer = sessions.get(record.get("session", ""))
    if answer is not None and record["kind"] == "pairing":
        answer.pairing = {name: each for name, each in record.items() if name not in {"kind", "session"}}
    elif answer is not None and record["kind"] == "end":
        sessions.pop(record["session"]).end = record
    return answer


def answers(folder: Path, wanted: Callable[[Record], bool]) -> list[AuditedAnswer]:
    """Whole ones, by their time; all in memory."""
    parts = []
    for answer, record in events(folder, wanted):
        if record["kind"] == "request":
            parts.append(answer)
        elif record["kind"] == "round":
            answer.rounds.append((record, answer.pairing))
    return joined(parts)


def joined(parts: list[AuditedAnswer]) -> list[AuditedAnswer]:
    """Resumes are added to what they go on with. A caller says what that is, so it must be the same in all that
    counts."""
    whole: dict[str, AuditedAnswer] = {}
    for part in sorted(parts, key=lambda each: each.request["time"]):
        key = json.dumps([part.request[name] for name in ("session", "tenant", "prompt_hash", "options", "choice")])
        first = whole.setdefault(key, part)
        if first is not part:
            first.rounds += part.rounds
            first.decisions += part.decisions
            first.resumes.append(part.request)
            first.end, first.pairing = part.end, part.pairing or first.pairing
    return list(whole.values())


def answers_to(folder: Path, request_id: str, tenant: str | None = None) -> list[AuditedAnswer]:
    """One for each choice, and for each time that callers used the id. Raises NotFound if there is none."""
    found = answers(folder, lambda each: each["request_id"] == request_id and tenant in {None, each["tenant"]})
    if not found:
        raise NotFound(f"request {request_id} is not in {folder}; `paceline audit --since 1h` lists the latest")
    return found
