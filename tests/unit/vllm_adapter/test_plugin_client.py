"""The plugin's client against real draft services."""

import asyncio
import threading
from contextlib import aclosing

import pytest
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.types import wire
from paceline.common.types.messages import Proposal
from paceline.common.types.params import SamplingParams
from paceline.common.types.vocabulary import VocabularyDigest
from paceline.drafters.interface import DraftRequest
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeOptions
from paceline.v1 import common_pb2 as common
from paceline.vllm_adapter.plugin import discovery
from paceline.vllm_adapter.plugin.worker import RENEW_AHEAD_ROUNDS

from tests.support.pki import Authority
from tests.support.waiting import PATIENCE_S, until, until_blocking
from tests.unit.draft import draft_kit
from tests.unit.draft.draft_kit import CountingDrafter, RecordingEngine
from tests.unit.draft.draft_service_kit import GatedDrafter
from tests.unit.draft.tree_kit import continuations
from tests.unit.vllm_adapter.plugin_kit import PROMPT, TARGET, K, reserve, serving, stepping

MODEL = common.ModelDescription(tokenizer_fingerprint=TARGET.tokenizer_fingerprint)
SHORT_DEADLINE_MS = 30


@pytest.fixture
def port():
    with reserve() as held:
        yield held


@pytest.fixture
def other_port():
    with reserve() as held:
        yield held


@pytest.fixture(autouse=True)
def no_internal_errors(caplog):
    yield
    ours = [record for record in caplog.get_records("call") if record.name.startswith("paceline.vllm_adapter")]
    # grpc.aio wakes every event loop in a process through one socket, so the loop that loses the race finds it empty.
    assert not [record for record in ours if record.exc_info and record.exc_info[0] is not BlockingIOError]


def model_with(vocabulary):
    return common.ModelDescription(tokenizer_fingerprint="other", vocabulary=wire.to_vocabulary(vocabulary))


async def test_each_step_reads_once_and_gets_drafts_for_its_tokens(port):
    drafter = CountingDrafter()
    async with serving(port, drafter, model=model_with(TARGET.vocabulary)), stepping(port) as steps:
        steps.add("a")
        steps.add("b", (5, 6))
        await steps.until_drafted()
        reads, length = steps.num_reads, len(steps.tokens["a"])
        assert (await steps.step((8, 9)))["a"] == tuple(range(length + 2, length + 6))
        assert steps.num_reads == reads + 1
        assert sorted(session.tokens for session in drafter.sessions.values()) == sorted(steps.tokens.values())
        assert all(session.sampling.greedy for session in drafter.sessions.values())


async def test_finished_and_replaced_requests_are_released(port):
    async with serving(port, CountingDrafter()) as (worker, _), stepping(port) as steps:
        for name in "abc":
            steps.add(name)
        await steps.until_drafted()
        steps.add("a", (4, 5, 6, 7, 8))
        await steps.until_drafted()
        for number in range(20):  # these end before their Open returns
            steps.client.add(str(number), PROMPT, len(PROMPT), 10)
            steps.client.remove(str(number))
        steps.client.remove("b")
        del steps.tokens["b"]
        await steps.until_drafted()
        await until(lambda: worker.sessions == 2)


async def test_closing_releases_the_sessions(port):
    async with serving(port, CountingDrafter()) as (worker, _):
        async with stepping(port) as steps:
            steps.add()
            await steps.until_drafted()
        await until(lambda: worker.sessions == 0)
        assert await steps.is_skipped()


async def test_tokens_beyond_max_tokens_do_not_break_the_session(port, caplog):
    drafter = CountingDrafter()
    async with serving(port, drafter), stepping(port) as steps:
        steps.add(max_tokens=5000)
        await steps.until_drafted()
        (session,) = drafter.sessions.values()
        steps.window = 10_000
        assert await steps.step([1] * 5000) == {}
        steps.client.remove("a")
        await until(lambda: not drafter.sessions)
        assert session.tokens == steps.tokens["a"][: len(PROMPT) + 5000]
        assert "lost a session" not in caplog.text


async def test_a_draft_is_cut_at_the_first_id_outside_the_vocabulary(port):
    async with serving(port, CountingDrafter()), stepping(port, vocab_size=len(PROMPT) + 2) as steps:
        steps.add()
        await until(lambda: steps.step(()))
        assert await steps.step(()) == {"a": (3, 4)}
        assert await steps.step((1, 1)) == {}


async def test_a_pool_that_starts_late_dies_and_restarts_is_skipped_and_then_used(port, caplog):
    async with stepping(port) as steps:
        steps.add()
        assert await steps.is_skipped()
        await until(lambda: "no draft worker is available" in caplog.text)
        async with serving(port, CountingDrafter()):
            await steps.until_drafted()
        await until(steps.is_skipped)
        await steps.step([1] * 20)
        steps.window = 8  # catching up takes several steps, and none of them may return a misplaced draft
        async with serving(port, CountingDrafter(), incarnation="second"):
            await steps.until_drafted()
    assert caplog.text.count("no draft worker is available") <= 3  # rate-limited


async def test_a_worker_that_dies_in_a_round_ends_the_wait(port):
    drafter = GatedDrafter("gated")
    async with stepping(port) as steps:

        async def entered():
            assert await steps.step() == {}
            return drafter.entered.is_set()

        async with serving(port, drafter):
            steps.add()
            stepper = asyncio.create_task(until(entered))
            await until(drafter.entered.is_set)
        await stepper
        drafter.gate.set()


async def test_a_slow_worker_is_skipped_until_it_recovers(port, caplog):
    drafter = GatedDrafter("gated")
    async with serving(port, drafter), stepping(port, deadline_ms=SHORT_DEADLINE_MS) as steps:
        steps.add()

        async def missed():
            assert await steps.step() == {}
            return "missed the deadline" in caplog.text

        await until(missed)
        await until(steps.is_skipped)
        drafter.gate.set()
        await steps.until_drafted()


async def test_sessions_leave_a_worker_that_stays_slow(port, other_port):
    slow = GatedDrafter("gated")
    async with serving(port, slow), stepping(port, other_port, deadline_ms=SHORT_DEADLINE_MS) as steps:
        steps.add()
        await until(lambda: slow.sessions)
        async with serving(other_port, CountingDrafter()):
            await steps.until_drafted()
        slow.gate.set()


async def test_sessions_leave_a_draining_worker(port, other_port):
    async with serving(port, CountingDrafter()) as (first, service), stepping(port, other_port) as steps:
        steps.add()
        await steps.until_drafted()
        async with serving(other_port, CountingDrafter()) as (second, _), aclosing(service.drain()) as drain:
            await anext(drain)
            await until(lambda: (first.sessions, second.sessions) == (0, 1))
            await steps.until_drafted()


async def test_a_full_worker_serves_the_other_requests_once_it_has_room(port, caplog):
    async with serving(port, CountingDrafter(), max_sessions=1), stepping(port) as steps:
        steps.add("a")
        await steps.until_drafted()
        steps.add("b")
        await until(lambda: "did not open a session" in caplog.text)
        assert (await steps.step()).keys() == {"a"}
        steps.client.remove("a")
        del steps.tokens["a"]
        await steps.until_drafted()


async def test_an_expired_session_is_reopened(port):
    async with serving(port, CountingDrafter()) as (worker, _), stepping(port) as steps:
        steps.add()
        await steps.until_drafted()
        assert worker.expire(float("inf")) == 1
        assert await steps.step() == {}
        await steps.until_drafted()


class GatedEngine(RecordingEngine):
    def __init__(self):
        super().__init__()
        self.gate, self.entered = threading.Event(), threading.Event()

    def step(self, plan):
        self.entered.set()
        assert self.gate.wait(PATIENCE_S)
        return super().step(plan)


async def test_steps_do_not_wait_for_the_drafters_prefill(port):
    engine = GatedEngine()
    async with serving(port, ModelDrafter(engine)), stepping(port) as steps:
        steps.add(tokens=[1, 2, 3] * 200, max_tokens=1000)
        await until(engine.entered.is_set)

        async def asked():
            assert await steps.step(()) == {}
            return steps.num_reads > 2

        await until(asked)
        engine.gate.set()
        await until(lambda: steps.step(()))


@pytest.mark.parametrize("tenant", ["", "team"])
async def test_requests_share_nothing_unless_a_tenant_is_set(port, tenant):
    drafter = CountingDrafter()
    async with serving(port, drafter), stepping(port, tenant=tenant) as steps:
        steps.add("a")
        steps.add("b")
        await steps.until_drafted()
        first, second = drafter.sessions.values()
        assert (first.tenant == second.tenant) == first.continuations == bool(tenant)
        assert tenant in {"", first.tenant}


@pytest.mark.parametrize(
    ("options", "reason"),
    [({}, "maps ids to different tokens"), ({"drafter": "missing"}, "offers only counting")],
)
async def test_an_unusable_drafter_is_not_used_and_the_log_says_why(port, caplog, options, reason):
    model = model_with(VocabularyDigest.of({0: "b", 1: "a"}))
    async with serving(port, CountingDrafter(), model=model) as (worker, _), stepping(port, **options) as steps:
        await until(lambda: reason in caplog.text)
        steps.add()
        await until(lambda: "no draft worker is available" in caplog.text)
        assert await steps.is_skipped()
        assert worker.sessions == 0


async def test_a_drafter_that_needs_hidden_states_is_replaced(port, caplog):
    hidden, plain = CountingDrafter("hidden"), CountingDrafter("plain")
    hidden.needs_features = True
    async with serving(port, hidden, plain), stepping(port) as steps:
        steps.add()
        await steps.until_drafted()
    assert not hidden.batches
    assert "it needs the target's hidden states; using plain instead" in caplog.text


async def test_token_and_certificates_authenticate_the_plugin(port, tmp_path):
    authority, token = Authority(), tmp_path / "token"
    token.touch(0o600)
    token.write_text("a-token-for-this-test")
    trust = Trust.load(str(token), authority.role(tmp_path, "draft"))
    credentials = {"cluster_token_file": str(token), "tls": authority.role(tmp_path, "router").model_dump()}
    async with serving(port, CountingDrafter(), trust=trust), stepping(port, **credentials) as steps:
        steps.add()
        await steps.until_drafted()


async def test_a_name_with_several_addresses_is_a_pool_that_outlasts_dns(port, other_port, caplog):
    records = {port.address, other_port.address}

    async def resolve(name):
        if not records:
            raise OSError("no such name")
        return set(records)

    addresses = discovery.watch(["pool:1"], resolve, refresh_s=0.01)
    async with (
        serving(port, CountingDrafter()) as (first, _),
        serving(other_port, CountingDrafter()) as (second, _),
        stepping(port, addresses=addresses) as steps,
    ):

        async def both_used():
            steps.add("a")
            steps.add("b")
            await steps.until_drafted()
            return (first.sessions, second.sessions) == (1, 1)

        await until(both_used)
        records.clear()
        await until(lambda: "cannot resolve" in caplog.text)
        await until(both_used)


class AheadOnlyDrafter(ModelDrafter):
    """Records its latest tree. On request it proposes nothing."""

    def __init__(self, engine=None):
        super().__init__(engine or RecordingEngine(FakeOptions(vocab_size=64, eos=0)))
        self.tree = None

    def propose(self, requests):
        return [Proposal(())] * len(requests)

    def draft_ahead(self, requests, clock, interrupted):
        result = super().draft_ahead(requests, clock, interrupted)
        for _, tree in result.trees:
            self.tree = tree
        return result


async def until_drafted_ahead(steps):
    """Step in place until the drafts begin what the model would write."""
    text = steps.tokens["a"]
    reference = ModelDrafter(RecordingEngine(FakeOptions(vocab_size=64, eos=0)), step_tokens=len(text))
    reference.open(draft_kit.session("a", text, sampling=SamplingParams(temperature=0)))
    (expected,) = reference.propose([DraftRequest("a", len(text), K)])

    async def drafted():
        drafts = (await steps.step(())).get("a", ())
        assert drafts == expected.tokens[: len(drafts)]
        return drafts

    await until(drafted, "drafts from a tree")


async def test_steps_take_their_drafts_from_trees_across_renewals_and_leases(port, caplog):
    async with (
        serving(port, AheadOnlyDrafter(), model=MODEL) as (worker, _),
        stepping(port, draft_ahead="always") as steps,
    ):
        steps.add()
        for _ in range(3):
            await until_drafted_ahead(steps)
            for token in range(RENEW_AHEAD_ROUNDS):
                await steps.step((token % 60,))
        assert "lost a session" not in caplog.text
        assert worker.expire(float("inf")) == 1
        await steps.step(range(20))
        await until_drafted_ahead(steps)


async def test_a_rejection_finds_its_drafts_while_the_draft_model_is_stuck(port):
    engine = GatedEngine()
    engine.gate.set()
    drafter = AheadOnlyDrafter(engine)
    async with serving(port, drafter, model=MODEL), stepping(port, draft_ahead="always") as steps:
        steps.add()

        async def has_branch():
            await steps.step(())
            return drafter.tree and len(list(continuations(drafter.tree))) > 1

        await until(has_branch, "a branch")
        engine.gate.clear()
        _, (committed, drafts), *_ = continuations(drafter.tree)
        await steps.step(committed)
        await until(lambda: steps.step(()))
        assert (await steps.step(()))["a"][0] == drafts[0]
        engine.gate.set()


async def test_a_frozen_worker_is_noticed_although_steps_do_not_wait_for_trees(port, caplog):
    options = {"draft_ahead": "always", "deadline_ms": SHORT_DEADLINE_MS}
    async with serving(port, AheadOnlyDrafter(), model=MODEL), stepping(port, **options) as steps:
        steps.add()
        await until_drafted_ahead(steps)

        def is_skipped():
            before = steps.num_reads
            for _ in range(RENEW_AHEAD_ROUNDS):
                steps.propose()
            return steps.num_reads < before + RENEW_AHEAD_ROUNDS

        until_blocking(is_skipped, "the breaker to open")  # blocks the worker's event loop
        assert "missed the deadline" in caplog.text
        await steps.step(range(20))
        await until_drafted_ahead(steps)


async def test_a_drafter_without_a_model_is_waited_for(port):
    runs = []
    async with serving(port, CountingDrafter(), observe=runs.append), stepping(port, draft_ahead="always") as steps:
        steps.add()
        await steps.until_drafted()
    assert not any(run.ahead for run in runs)


async def test_without_drafting_ahead_every_step_waits_for_its_drafts(port):
    runs = []
    drafter = ModelDrafter(RecordingEngine())
    async with serving(port, drafter, model=MODEL, observe=runs.append), stepping(port, draft_ahead="never") as steps:
        steps.add()
        await until(steps.step)
        for token in range(5):
            assert await steps.step((token, 9))
    assert not any(run.ahead for run in runs)
