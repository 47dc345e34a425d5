"""The memory use of a verifier with a real engine does not grow with the number of sessions served."""

import gc

import psutil
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.torch_engine import TorchEngine
from paceline.text.codec import TextCodec
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.models.engine_tiny import VOCAB, configs, random_tokens, tiny_engine
from tests.unit.verifier.verifier_kit import opening, task

EARLY, LATE = 200, 1000


def run_session(verifier: NativeVerifier, engine: TorchEngine, number: int) -> None:
    """Run two rounds of one session, whose prompt may share a prefix."""
    name, seed = f"session {number}", number // 2
    source = opening(name, random_tokens(seed, 10 + seed % 60), max_tokens=20, temperature=1.0, seed=number)
    verifier.open(source, 0.0)
    committed: tuple[int, ...] = ()
    for round_id in (1, 2):
        drafts = tuple((token + 7) % VOCAB for token in range(number % 5))
        verifier.submit("r1", task(source, committed, drafts, round_id=round_id), 0.0)
        plan = verifier.plan(0.0)
        assert plan is not None
        verifier.complete(plan, engine.step(plan), 0.0)
        held = verifier.tokens(name)
        assert held is not None
        committed = held[len(source.tokens) :]
    assert len(committed) >= 2
    assert verifier.release(name, 1)


def test_the_resident_set_after_many_sessions_is_that_after_a_few() -> None:
    engine = tiny_engine(configs()["llama"], kv_tokens=1024)
    detokenizer = TextCodec(fake_tokenizer_files()).detokenizer
    verifier = NativeVerifier(
        engine, engine.info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=detokenizer
    )
    process, sizes = psutil.Process(), {}
    for number in range(1, LATE + 1):
        run_session(verifier, engine, number)
        if number in (EARLY, LATE):
            gc.collect()
            sizes[number] = process.memory_info().rss
            engine.check_integrity()
            assert engine._table.free_tokens == engine.info.kv_tokens
            assert engine._table._index.idle > engine._table.total // 2
    assert sizes[LATE] <= 1.02 * sizes[EARLY], sizes
