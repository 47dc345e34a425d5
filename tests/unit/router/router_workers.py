"""Scripted workers on real grpc.aio servers. A hash replaces the model, and a sleep the forward pass."""

import asyncio
import hashlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
from paceline.common.runtime.rpc.server import CHANNEL_OPTIONS
from paceline.common.types import wire
from paceline.common.types.capabilities import REJECTION_MODE, RELAXED_ACCEPTANCE, VLLM, Capabilities
from paceline.common.types.messages import (
    PROTOCOL_VERSION,
    DraftResult,
    Fence,
    Finish,
    FinishReason,
    PrefixDigest,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    StepReport,
    Timing,
    Verdict,
    VerifyResult,
)
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.text import codec as text
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import draft_pb2_grpc as draft_grpc
from paceline.v1 import verifier_pb2 as verifier
from paceline.v1 import verifier_pb2_grpc as verifier_grpc

from tests.support.agreement import agree
from tests.support.waiting import until

VOCAB = 258
CONTEXT = 4096
FILES = fake_tokenizer_files()
TOKENIZER = text.fingerprint(FILES)
VLLM_CAPABILITIES = Capabilities(
    VLLM, frozenset({REJECTION_MODE, RELAXED_ACCEPTANCE}), identical_text=False, drafts_in_prefill=False
)


def next_token(tokens: Sequence[int], seed: int) -> int:
    """Return the scripted target's next token: a letter, with frequent repeats."""
    digest = hashlib.blake2b(bytes(str((tuple(tokens[-2:]), len(tokens) % 7, seed)), "ascii"), digest_size=2).digest()
    return 97 + int.from_bytes(digest) % 26


def plain(prompt: Sequence[int], count: int, seed: int) -> tuple[int, ...]:
    """Plain decoding by the scripted target."""
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(next_token(tokens, seed))
    return tuple(tokens[len(prompt) :])


HEARTBEAT_S = 0.25


def verify_tasks(batch: Any) -> list[Any]:
    return [task for run in batch.tasks for task in wire.read_verify_tasks(run)]


@dataclass
class OpenSession:
    opening: SessionOpen
    tokens: list[int]


class Scripted(ABC):
    """The base of both workers: a server on its own port, its sessions and a record of the calls received."""

    def __init__(self, incarnation: str) -> None:
        self.incarnation = incarnation
        self.sessions: dict[str, OpenSession] = {}
        self.opened = 0  # total sessions opened
        self.released: list[str] = []
        self.leaving = False  # reports draining in every result
        self.message_sizes: list[int] = []  # sessions per round message received
        self.server: grpc.aio.Server | None = None
        self.address = ""

    async def start(self, port: int = 0) -> str:
        self.server = grpc.aio.server(options=CHANNEL_OPTIONS)
        self.register(self.server)
        self.address = f"127.0.0.1:{self.server.add_insecure_port(f'127.0.0.1:{port}')}"
        await self.server.start()
        return self.address

    @abstractmethod
    def register(self, server: grpc.aio.Server) -> None:
        """Add the servicer to the server."""

    async def kill(self) -> None:
        if self.server is not None:
            await self.server.stop(None)
            self.server = None
        self.sessions.clear()

    async def Open(self, request: Any, context: Any) -> Any:  # noqa: N802
        opening = wire.from_open(request)
        self.opened += 1
        self.sessions[opening.session_id] = OpenSession(opening, list(opening.tokens))
        return common.OpenResponse(incarnation=self.incarnation)

    async def Release(self, request: Any, context: Any) -> Any:  # noqa: N802
        was_open = request.session_id in self.sessions
        for item in (request, *request.more):
            self.released.append(item.session_id)
            self.sessions.pop(item.session_id, None)
        return common.ReleaseResponse(released=was_open)

    def refusal(self, fence: Fence) -> Resync | None:
        session = self.sessions.get(fence.session_id)
        if session is None or session.opening.lease_epoch != fence.lease_epoch:
            return Resync(ResyncReason.UNKNOWN_SESSION)
        if PrefixDigest(session.tokens).value != fence.prefix_digest:
            return Resync(ResyncReason.PREFIX_MISMATCH, len(session.tokens))
        return None


@dataclass
class VerifierScript:
    step_s: float = 0.002
    model_id: str = "scripted"
    fingerprint: str = "f" * 64
    numerics_class: str = "class-a"
    max_sessions: int = 256
    silent: bool = False  # accepts rounds and never responds
    tokenizer_fingerprint: str = TOKENIZER
    files: Mapping[str, bytes] = field(default_factory=lambda: FILES)
    overloaded: bool = False
    sessions_first: int = 0  # the first step waits until this many sessions have been opened
    pause: bool = False  # steps do not finish while this is set
    capabilities: Capabilities = field(default_factory=Capabilities)
    context_length: int = CONTEXT


class ScriptedVerifier(Scripted, verifier_grpc.VerifierServiceServicer):
    """Runs one step at a time, over all queued tasks."""

    def __init__(self, script: VerifierScript | None = None, incarnation: str = "t-1") -> None:
        super().__init__(incarnation)
        self.script = script or VerifierScript()
        self.router_ids: set[str] = set()

    def register(self, server: grpc.aio.Server) -> None:
        verifier_grpc.add_VerifierServiceServicer_to_server(self, server)  # type: ignore[no-untyped-call]

    async def Describe(self, request: Any, context: Any) -> Any:  # noqa: N802
        return verifier.VerifierDescription(
            protocol_version=PROTOCOL_VERSION,
            takes_columns=True,
            incarnation=self.incarnation,
            limits=common.WorkerLimits(max_sessions=self.script.max_sessions, max_draft_tokens=32),
            model=common.ModelDescription(
                model_id=self.script.model_id,
                fingerprint=self.script.fingerprint,
                numerics_class=self.script.numerics_class,
                vocab_size=VOCAB,
                context_length=self.script.context_length,
                tokenizer_fingerprint=self.script.tokenizer_fingerprint,
                eos_token_ids=[257],
            ),
            codec_fingerprint=text.codec_fingerprint(self.script.files),
            capabilities=wire.to_capabilities(self.script.capabilities),
            max_credit=1,
        )

    async def Open(self, request: Any, context: Any) -> Any:  # noqa: N802
        if self.script.overloaded:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "full", (("paceline-retry-after-ms", "700"),))
        return await super().Open(request, context)

    async def FetchTokenizer(self, request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        for name, data in self.script.files.items():
            yield common.FileChunk(name=name, data=data, last=True)

    async def Rounds(self, requests: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        waiting: list[Any] = []
        task_arrived = asyncio.Event()

        async def read() -> None:
            async for message in requests:
                self.router_ids.add(message.router_id)
                if not message.tasks:
                    continue
                self.message_sizes.append(wire.count_tasks(message))
                waiting.extend(verify_tasks(message))
                task_arrived.set()

        reader = asyncio.get_running_loop().create_task(read())
        try:
            while True:
                try:
                    async with asyncio.timeout(HEARTBEAT_S):
                        await task_arrived.wait()
                except TimeoutError:
                    if not self.script.silent:  # an idle verifier sends heartbeats
                        yield verifier.VerifyBatchResult(heartbeat=verifier.Heartbeat())
                    continue
                task_arrived.clear()
                tasks, waiting[:] = list(waiting), []
                await asyncio.sleep(self.script.step_s)
                await until(lambda: not self.script.pause and self.opened >= self.script.sessions_first)
                if self.script.silent:
                    continue
                results = [wire.to_verify_result(self.verify(task)) for task in tasks]
                rows = sum(1 + len(task.proposal.tokens) for task in tasks)
                # Without a duration the router measures no speed, so it keeps waiting for drafts on any machine.
                step = StepReport(1, len(tasks), rows)
                yield verifier.VerifyBatchResult(results=results, step=wire.to_step(step), leaving=self.leaving)
        finally:
            reader.cancel()

    def verify(self, task: Any) -> VerifyResult:
        refusal = self.refusal(task.fence)
        if refusal is not None:
            return VerifyResult(task.fence, refusal)
        session = self.sessions[task.fence.session_id]
        sampling, prompt_len = session.opening.sampling, session.opening.prompt_len
        samples: list[int] = []
        for drafted in (*task.proposal.tokens, None):
            samples.append(next_token([*session.tokens, *task.proposal.tokens[: len(samples)]], sampling.seed))
            del drafted
        agreement = agree(task.proposal.tokens, samples)
        left = sampling.max_tokens - (len(session.tokens) - prompt_len)
        tokens = agreement.tokens[:left]
        session.tokens.extend(tokens)
        done = len(session.tokens) - prompt_len >= sampling.max_tokens
        verdict = Verdict(
            tokens=tokens,
            sources=agreement.sources[:left],
            verify_len=len(task.proposal.tokens),
            accepted=agreement.accepted,
            text=bytes(tokens).decode(),
            finish=Finish(FinishReason.LENGTH) if done else None,
            verifier_model_id=self.script.model_id,
        )
        residence = int(self.script.step_s * 1e6)
        return VerifyResult(task.fence, verdict, Timing(0, residence, residence))


@dataclass
class DraftScript:
    delay_s: float = 0.0
    model_id: str = "guess"
    wrong_every: int = 5  # the interval between wrong draft tokens
    silent: bool = False
    drafters: tuple[str, ...] = ("ngram", "model")
    tokenizer_fingerprint: str = TOKENIZER
    resync_once: set[str] = field(default_factory=set)  # sessions it forgets


class ScriptedDraft(Scripted, draft_grpc.DraftServiceServicer):
    """Drafts the scripted target's tokens, with periodic errors."""

    def __init__(self, script: DraftScript | None = None, incarnation: str = "d-1") -> None:
        super().__init__(incarnation)
        self.script = script or DraftScript()

    def register(self, server: grpc.aio.Server) -> None:
        draft_grpc.add_DraftServiceServicer_to_server(self, server)  # type: ignore[no-untyped-call]

    async def Describe(self, request: Any, context: Any) -> Any:  # noqa: N802
        model = common.ModelDescription(
            model_id=self.script.model_id,
            fingerprint=f"weights of {self.script.model_id}",
            tokenizer_fingerprint=self.script.tokenizer_fingerprint,
        )
        return draft.DraftDescription(
            protocol_version=PROTOCOL_VERSION,
            takes_columns=True,
            incarnation=self.incarnation,
            limits=common.WorkerLimits(max_sessions=256, max_draft_tokens=32),
            drafters=[draft.DrafterDescription(name=name, model=model) for name in self.script.drafters],
            preferred_drafter=self.script.drafters[0],
        )

    async def Rounds(self, requests: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        async for message in requests:
            self.message_sizes.append(wire.count_tasks(message))
            if self.script.silent:
                continue
            await asyncio.sleep(self.script.delay_s)
            tasks = [task for run in message.tasks for task in wire.read_draft_tasks(run)]
            results = [wire.to_draft_result(self.propose(task)) for task in tasks]
            yield draft.DraftBatchResult(results=results, leaving=self.leaving)

    def propose(self, task: Any) -> DraftResult:
        session = self.sessions.get(task.fence.session_id)
        if task.fence.session_id in self.script.resync_once:
            self.script.resync_once.discard(task.fence.session_id)
            self.sessions.pop(task.fence.session_id, None)
            return DraftResult(task.fence, Resync(ResyncReason.UNKNOWN_SESSION))
        if session is not None:
            session.tokens[task.append_from :] = task.appended
        refusal = self.refusal(task.fence)
        if refusal is not None or session is None:
            return DraftResult(task.fence, refusal or Resync(ResyncReason.UNKNOWN_SESSION))
        tokens = list(session.tokens)
        for _ in range(task.max_draft_tokens):
            token = next_token(tokens, session.opening.sampling.seed)
            tokens.append(token if len(tokens) % self.script.wrong_every else 97 + (token - 96) % 26)
        return DraftResult(
            task.fence, Proposal(tuple(tokens[len(session.tokens) :]), session.opening.drafter, self.script.model_id)
        )
