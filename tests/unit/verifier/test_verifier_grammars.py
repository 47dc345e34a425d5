"""Grammar compilation: off the event loop, with field-level errors, a timeout and a queue limit."""

import asyncio
import threading
from collections.abc import Sequence
from dataclasses import replace

import grpc
import pytest
import torch
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types import wire
from paceline.common.types.errors import InvalidRequest, Overloaded, Unsupported
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import Grammar, GrammarKind, SamplingParams
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.grammar import make_grammars
from paceline.text.codec import TextCodec
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline.verifier import grammars
from paceline.verifier.grammars import AsyncGrammarCompiler
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.service import SERVICE_NAME, VerifierService, add_to
from paceline.verifier.sessions import VerifierLimits
from torch import Tensor

from tests.support.waiting import PATIENCE_S, doubling_deadlines, until
from tests.unit.verifier.verifier_kit import make_verifier, opening, task
from tests.unit.verifier.verifier_service_kit import batch, code_of, read, served, tokens_of

REGEX = Grammar(GrammarKind.REGEX, "(yes|no), [a-z]{3}")


class Anything:
    """A grammar that allows all."""

    def allowed(self, following: Sequence[int]) -> Tensor | None:
        return torch.ones(12, dtype=torch.bool)

    def num_valid_tokens(self, drafts: Sequence[int]) -> int:
        return len(drafts)

    def forced(self, following: Sequence[int]) -> tuple[int, ...]:
        return ()

    def commit(self, tokens: Sequence[int]) -> None:
        pass


class Gated:
    """A compiler that waits until the gate opens."""

    def __init__(self) -> None:
        self.gate, self.asked = threading.Event(), list[tuple[int, ...]]()

    def state(self, grammar: Grammar, committed: tuple[int, ...]) -> Anything:
        self.asked.append(committed)
        assert self.gate.wait(PATIENCE_S)
        return Anything()


def asking(session_id: str = "s", committed: Sequence[int] = (), grammar: Grammar | None = REGEX) -> SessionOpen:
    tokens = (*b"well: ", *committed)
    return SessionOpen(session_id, 1, "r1", tokens, 6, SamplingParams(max_tokens=20, grammar=grammar, temperature=0))


async def test_a_session_without_a_grammar_needs_no_compiler() -> None:
    async_compiler = AsyncGrammarCompiler(None)
    assert await async_compiler.state(asking(grammar=None)) is None
    with pytest.raises(Unsupported, match=r"grammar\.regex.*no compiler"):
        await async_compiler.state(asking())
    async_compiler.close()


async def test_the_compiler_gets_committed_tokens_off_the_event_loop() -> None:
    compiler = Gated()
    async_compiler = AsyncGrammarCompiler(compiler)
    state = asyncio.create_task(async_compiler.state(asking(committed=b"yes")))
    await until(lambda: compiler.asked, "the compiler to be asked")
    assert not state.done()
    compiler.gate.set()
    assert isinstance(await state, Anything)
    assert compiler.asked == [tuple(b"yes")]
    async_compiler.close()


async def test_a_slow_compilation_is_refused_and_queued_ones_may_retry() -> None:
    for timeout_s in doubling_deadlines():
        compiler = Gated()
        async_compiler = AsyncGrammarCompiler(compiler, timeout_s=timeout_s)
        slow, behind = await asyncio.gather(
            async_compiler.state(asking("a")), async_compiler.state(asking("b")), return_exceptions=True
        )
        compiler.gate.set()
        async_compiler.close()
        if isinstance(slow, InvalidRequest):  # otherwise its thread had not begun
            break
    assert isinstance(slow, InvalidRequest)
    assert slow.field == "grammar.regex"
    assert f"within {timeout_s:g} s" in str(slow)
    assert isinstance(behind, Overloaded)


async def test_the_compilation_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grammars, "MAX_WAITING", 2)
    compiler = Gated()
    async_compiler = AsyncGrammarCompiler(compiler)
    taken = [asyncio.create_task(async_compiler.state(asking(name))) for name in "ab"]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded, match="too many grammar jobs"):
        await async_compiler.state(asking("c"))
    compiler.gate.set()
    assert all(isinstance(state, Anything) for state in await asyncio.gather(*taken))
    assert isinstance(await async_compiler.state(asking("c")), Anything)
    async_compiler.close()


async def test_a_tenants_slow_grammars_do_not_hold_up_anothers() -> None:
    compiler = Gated()
    async_compiler = AsyncGrammarCompiler(compiler, timeout_s=PATIENCE_S)
    openings = [*[asking()] * grammars.MAX_WAITING, replace(asking(committed=b"no"), tenant="other")]
    states = asyncio.gather(*map(async_compiler.state, openings))
    await until(lambda: tuple(b"no") in compiler.asked, "the other tenant's compilation to start")
    compiler.gate.set()
    await states
    async_compiler.close()


def test_a_verifier_refuses_an_uncompiled_grammar() -> None:
    verifier, _ = make_verifier()
    with pytest.raises(Unsupported, match=r"grammar\.regex: "):
        verifier.open(opening(sampling=SamplingParams(grammar=REGEX)), 0.0)
    assert verifier.sessions == 0


async def test_draining_during_compilation_refuses_the_session() -> None:
    compiler = Gated()
    async with served(compiler=compiler) as target:
        opening = target.stub.Open(wire.to_open(asking()), timeout=PATIENCE_S)
        await until(lambda: compiler.asked, "the compiler to be asked")
        assert [left async for left in target.service.drain()] == [0]
        compiler.gate.set()
        assert await code_of(opening) is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_over_grpc_a_bad_grammar_is_an_error_by_name_and_a_good_one_holds() -> None:
    engine, files = FakeEngine(FakeOptions(seed=2), sleep=None), fake_tokenizer_files()
    eos = engine.info.eos_token_ids
    detokenizer = TextCodec(files).detokenizer
    verifier = NativeVerifier(
        engine, engine.info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=detokenizer
    )
    compiler = make_grammars(files, eos=eos, vocab_size=engine.info.vocab_size)
    service = VerifierService(verifier, engine, pb.VerifierDescription(), files, compiler=compiler)
    server = WorkerServer("127.0.0.1", 0, services=(SERVICE_NAME,), add=add_to(service))
    port = await server.start()
    service.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
            bad = asking(grammar=Grammar(GrammarKind.JSON_SCHEMA, '{"type": "nope"}'))
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await stub.Open(wire.to_open(bad), timeout=PATIENCE_S)
            assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert "grammar.json_schema: expected a grammar that compiles" in (caught.value.details() or "")
            assert "Invalid type: nope" in (caught.value.details() or "")
            good = asking(committed=b"no, ")
            await stub.Open(wire.to_open(good), timeout=PATIENCE_S)
            rounds, committed = stub.Rounds(timeout=PATIENCE_S), list[int]()
            while not committed or committed[-1] not in eos:
                await rounds.write(batch(task(good, committed, drafts=b"ab", round_id=len(committed) + 1)))
                results, _ = await read(rounds)
                committed += tokens_of(results[0])
            assert len(committed) == 4
            assert all(ord("a") <= token <= ord("z") for token in committed[:3])
    finally:
        await service.stop()
        await server.stop(0)
