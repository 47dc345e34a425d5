"""A session that raises errors does not affect other sessions."""

from collections.abc import Callable, Sequence
from typing import Any, cast

import grpc
import pytest
from paceline.common.types.messages import Resync, ResyncReason, VerifyResult
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.text.output_processor import Detokenizer
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierSession

from tests.unit.verifier.verifier_kit import ScriptedEngine, Words, make_verifier, opening, plain, run_step, task
from tests.unit.verifier.verifier_service_kit import batch, code_of, read, served, tokens_of

NAMES = ("a", "b", "bad", "c", "d")
FAILED = ResyncReason.FAILED


class PanicException(BaseException):
    """The BaseException that Rust extensions raise when they panic."""


class Broken:
    """Raises on every call."""

    def __init__(self, how: type[BaseException]) -> None:
        self.how = how

    def __getattr__(self, name: str) -> Any:
        raise self.how(name)


def session_of(verifier: NativeVerifier, name: str = "bad") -> VerifierSession:
    session = verifier._table.get(name)
    assert session is not None
    return session


def break_grammar(verifier: NativeVerifier, how: type[BaseException]) -> None:
    grammar = Broken(how)
    session_of(verifier).logits_processor = LogitsProcessor(
        SamplingParams(), (1,), prompt_len=1, vocab_size=12, stop_token_ids=(), grammar=grammar
    )


def break_text(verifier: NativeVerifier, how: type[BaseException]) -> None:
    session_of(verifier).output._detokenizer = cast(Detokenizer, Broken(how))


BREAKS: dict[str, Callable[[NativeVerifier, type[BaseException]], None]] = {
    "its grammar": break_grammar,
    "its text": break_text,
}


def outcomes(results: Sequence[VerifyResult]) -> dict[str, Any]:
    return {result.fence.session_id: result.outcome for result in results}


@pytest.mark.parametrize("how", [ZeroDivisionError, PanicException])
@pytest.mark.parametrize("what", BREAKS)
def test_any_error_in_the_verifier_ends_only_its_session(what: str, how: type[BaseException]) -> None:
    verifier, engine = make_verifier()
    sources = {name: opening(name, tokens=(1, 2, 3, number)) for number, name in enumerate(NAMES)}
    for source in sources.values():
        verifier.open(source, 0.0)
    BREAKS[what](verifier, how)
    at_once = [verifier.submit("r1", task(source, drafts=(1, 2)), 0.0) for source in sources.values()]
    found = outcomes([*(result for result in at_once if result), *run_step(verifier, engine)])
    assert found["bad"] == Resync(FAILED, 4)
    assert how.__name__ in repr(found["bad"].cause)
    assert verifier.tokens("bad") is None
    assert "bad" not in engine.held
    for name in set(NAMES) - {"bad"}:
        assert found[name].tokens[0] == plain(sources[name])[0][0]


async def test_sessions_that_break_their_steps_never_end_the_process_and_others_go_on() -> None:
    engine = ScriptedEngine(poison={"bad"})
    sources = {name: opening(name, tokens=(1, 2, 3, number), max_tokens=9) for number, name in enumerate(NAMES)}
    outputs: dict[str, tuple[int, ...]] = dict.fromkeys(sources, ())
    async with served(engine) as target:
        stream = target.rounds()
        for round_id in range(1, 10):
            sources["bad"] = opening("bad", lease_epoch=round_id)
            await target.open(*(sources.values() if round_id == 1 else [sources["bad"]]))
            await stream.write(
                batch(*(task(source, outputs[name], round_id=round_id) for name, source in sources.items()))
            )
            results: list[VerifyResult] = []
            while len(results) < len(NAMES):
                results += (await read(stream))[0]
            for result in results:
                name = result.fence.session_id
                if name == "bad":
                    assert result.outcome == Resync(FAILED, 3)
                else:
                    outputs[name] += tokens_of(result)
        assert not target.service.failed.is_set()
        target.verifier.check_integrity()
    for name in set(NAMES) - {"bad"}:
        assert outputs[name] == plain(sources[name])[0]


async def test_log_probabilities_that_fit_no_message_are_refused_before_anything_is_computed() -> None:
    async with served() as target:
        sampling = SamplingParams(prompt_logprobs=20, max_tokens=1)
        long = opening(tokens=(1,) * 40_000, sampling=sampling)
        assert await code_of(target.open(long)) is grpc.StatusCode.INVALID_ARGUMENT


async def test_an_unsendable_result_fails_its_session(monkeypatch: pytest.MonkeyPatch) -> None:
    class Halves(Words):
        def feed(self, token: int) -> str:
            return "\ud800"  # no text that could be sent

    async with served() as target:
        good, bad = opening("good"), opening("bad")
        await target.open(good, bad)
        session_of(target.verifier).output._detokenizer = Halves(())
        stream = target.rounds()
        await stream.write(batch(task(good), task(bad)))
        found = outcomes((await read(stream))[0])
        assert found["good"].tokens == plain(good)[0][:1]
        assert found["bad"] == Resync(FAILED)
