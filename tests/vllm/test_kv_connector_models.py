"""One verifier computes a conversation and drains, and another continues it, for each kind of KV cache."""

import random
from dataclasses import dataclass, field, replace

import pytest
import transformers
from paceline.common.redis_client.keyspace import KEY_DIGEST_BYTES, RECORD_PREFIX
from paceline.verifier.tiers.chain import links_of

from tests.support.redis_servers import redis_server
from tests.support.waiting import until
from tests.unit.verifier.verifier_kit import opening
from tests.vllm.cache_kit import new_verifier, start_saved, start_target, store_records, stored_records, tokens_of
from tests.vllm.head_kit import TinyHead, save_eagle3, save_hybrid_mtp, save_mtp
from tests.vllm.kit import TINY, save_tiny

pytestmark = pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # imported for vLLM's heads

PAGE = 32
WINDOWS = {"layer_types": ["sliding_attention", "sliding_attention", "full_attention"], "sliding_window": 40}
DEFAULTS = {"write": "selective", "memory_bytes": 1 << 20}  # so that most blocks are written from the engine


def save_windows(root):
    """vLLM's Llama has windows if its configuration does."""
    target = save_tiny(root / "target", transformers.LlamaConfig(**TINY, **WINDOWS))
    return TinyHead(root / "target", target, (), "", 0)


CASES = {
    "eagle3": (save_eagle3, "--block-size=32"),
    "mla_mtp": (save_mtp, "--block-size=16"),
    "windows": (save_windows,),
    "gated_delta_net_mtp": (save_hybrid_mtp,),
    "two_ranks": (save_windows, "--tensor-parallel-size=2"),
}


@dataclass
class Conversation:
    target: object
    has_head: bool
    records: dict = field(default_factory=dict)  # that the first verifier has left in Redis
    num_computed: int = 0  # tokens, by that verifier
    next_turn: object = None
    uncached: list = None  # the next turn's verdicts

    @property
    def layout(self):
        return self.target.engine.block_cache.layout

    async def begin(self):
        """The output crosses the end of a block, so that the prompt's checkpoint is not the last."""
        block = self.layout.alignment
        prompt = random.Random(1).choices(range(256), k=max(3 * block, 5 * PAGE) - 4)
        async with redis_server() as redis, new_verifier(self.target, redis=redis.url, **DEFAULTS) as first:
            source = opening(tokens=prompt, max_tokens=99)
            output = tokens_of(await first.rounds(source, is_enough=lambda verdicts: len(tokens_of(verdicts)) > 7))
            await first.drain()
            self.records = await stored_records(redis.url)
        self.num_computed = len(prompt) + len(output) - 1
        source = opening(tokens=[*prompt, *output, 5, 6, 7], max_tokens=10)
        self.next_turn = replace(source, sampling=replace(source.sampling, logprobs=1))
        async with new_verifier(self.target) as alone:
            self.uncached = await alone.rounds(self.next_turn)
        assert self.uncached[0].cached == 0
        assert any(verdict.accepted for verdict in self.uncached) == self.has_head

    async def continue_on(self, verifier):
        """Return the number of cached tokens."""
        verdicts = await verifier.rounds(self.next_turn)
        assert rounds_of(verdicts) == rounds_of(self.uncached)
        assert logprobs_of(verdicts) == pytest.approx(logprobs_of(self.uncached), abs=2e-4)
        return verdicts[0].cached


def rounds_of(verdicts):
    return [(verdict.tokens, verdict.verify_len, verdict.accepted) for verdict in verdicts]


def logprobs_of(verdicts):
    return [token.logprob for verdict in verdicts for token in verdict.logprobs]


@pytest.fixture(scope="module", params=CASES)
def shared(request, tmp_path_factory):
    save, *args = CASES[request.param]
    head = save(tmp_path_factory.mktemp("model"))
    with start_saved(head.folder, head.target, *head.args, *args, "--max-model-len=1024") as target:
        yield Conversation(target, has_head=bool(head.args))


@pytest.fixture
async def conversation(shared):
    if shared.uncached is None:
        await shared.begin()
    return shared


@pytest.fixture
async def redis(conversation):
    async with redis_server() as server:
        await store_records(server.url, conversation.records)
        yield server


async def test_the_second_verifier_loads_all_but_the_last_block(conversation, redis):
    async with new_verifier(conversation.target, redis=redis.url) as second:
        cached = await conversation.continue_on(second)
    assert 0 <= conversation.num_computed - cached < conversation.layout.alignment


async def test_a_corrupt_block_is_recomputed_and_replaced(conversation, redis):
    """If the model has checkpoints, it is part of the last one."""
    async with new_verifier(conversation.target, redis=redis.url) as second:
        chain = second.chain(conversation.next_turn)
        end = chain.align(conversation.num_computed)
        key = [*chain.full_blocks(0, end), *chain.checkpoint(end)][-1].last_key
        name = RECORD_PREFIX + key[:KEY_DIGEST_BYTES]
        record = conversation.records[name]
        await store_records(redis.url, {name: record[:-1] + bytes([record[-1] ^ 1])})
        assert await conversation.continue_on(second) < end
        assert second.tiers.counters()["redis"]["damaged"] == 1
        await second.service._executor.save_recent_prompts()
    async with new_verifier(conversation.target, redis=redis.url) as third:
        assert await conversation.continue_on(third) >= end


class KillsRedis:
    """A store whose server ends after the first fetch."""

    def __init__(self, store, redis):
        self._store, self._redis = store, redis

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def fetch(self, records):
        found = await self._store.fetch(records)
        await self._redis.stop()
        return found


async def test_redis_may_die_during_a_load(conversation, redis):
    async with new_verifier(conversation.target, redis=redis.url) as second:
        [tier] = second.tiers.tiers
        tier._store = KillsRedis(tier._store, redis)
        assert await conversation.continue_on(second) <= conversation.layout.alignment
        assert tier.counts.read == 1


async def test_a_heads_block_needs_the_same_next_token(conversation, redis):
    source = conversation.next_turn
    end = conversation.num_computed - conversation.num_computed % conversation.layout.alignment
    other = opening(tokens=[*source.tokens[:end], source.tokens[end] ^ 1, 3], max_tokens=1)
    async with new_verifier(conversation.target, redis=redis.url) as second:
        [verdict] = await second.rounds(other)
    assert verdict.cached == end - conversation.layout.alignment * conversation.has_head


async def test_the_end_of_a_closed_response_is_stored_too(conversation):
    end = 2 * conversation.layout.alignment
    source = opening(tokens=conversation.next_turn.tokens[: end - 3], max_tokens=40)
    async with redis_server() as redis:
        async with new_verifier(conversation.target, redis=redis.url) as first:
            verdicts = await first.rounds(source, is_enough=lambda verdicts: len(tokens_of(verdicts)) > 6)
            source = opening(tokens=[*source.tokens, *tokens_of(verdicts), 5], max_tokens=1)
            await first.rounds(replace(opening(tokens=[1], max_tokens=1), lease_epoch=2))  # closes the first
            chain = first.chain(source)
            keys = [link.key for link in links_of([*chain.full_blocks(0, end), *chain.checkpoint(end)])]
            await until(lambda: first.has_stored(keys))
        async with new_verifier(conversation.target, redis=redis.url) as second:
            assert (await second.rounds(source))[0].cached == end


async def test_without_vllms_prefix_cache_the_verifier_says_why_it_has_no_tiers(tmp_path):
    lines = []
    with start_target(tmp_path / "model", None, "--no-enable-prefix-caching") as target:
        source, expected = target.request(0, max_tokens=3)
        async with new_verifier(target, folder=str(tmp_path / "kv"), progress=lines.append) as verifier:
            assert await verifier.generate(source, expected) == (expected, 0)
            memory, folder = verifier.tiers.states()
    assert "need vLLM's prefix caching" in memory.trouble
    assert lines == [f"serving without cache tiers: {folder.trouble}"]
