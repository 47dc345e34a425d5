"""The KV tensors have a fixed size. New pages are zeroed and shared pages are left intact."""

import psutil
import torch
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.params import SamplingParams
from paceline.engine.batch import padded_blocks
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.store import KVStore

SALT = b"salt"


def store_of(pages: int) -> tuple[BlockTable, KVStore]:
    table = BlockTable(pages * PAGE)
    return table, KVStore([LayerShape(1, 4, 4)], table, dtype=torch.float32, device=torch.device("cpu"))


def test_new_pages_are_zeroed_and_page_zero_is_never_allocated() -> None:
    table, store = store_of(2)
    assert store.reserve("a", 2 * PAGE)
    assert 0 not in table.session_pages("a").pages
    store.keys[0][1:] = torch.inf
    table.free("a")
    assert store.reserve("b", 2 * PAGE)
    assert store.keys[0].any()  # zeroing is deferred to the engine's thread
    store.zero_new_pages()
    assert not store.keys[0].any()
    store.keys[0][1:] = 1
    store.zero_new_pages()
    assert store.keys[0][1:].all()  # pages are zeroed only once
    assert not store.reserve("c", 1)


def test_shared_pages_keep_what_they_hold_and_evicted_ones_are_zeroed() -> None:
    table, store = store_of(3)
    tokens = tuple(range(PAGE + 1))
    assert store.admit(KvRequest("a", tokens, max_len=2 * PAGE), SALT) == 0
    store.zero_new_pages()
    plan = StepPlan(0, (Slice("a", 0, tokens, samples=0, sampling=SamplingParams(), prompt_len=1),))
    table.begin(plan)
    store.keys[0][1:] = 1  # as if the step had written everywhere
    table.commit(plan)
    table.publish("a", tokens, len(tokens))
    assert store.admit(KvRequest("b", tokens, max_len=2 * PAGE), SALT) == PAGE
    store.zero_new_pages()
    first, second = table.session_pages("b").pages
    assert store.keys[0][first].all()
    assert not store.keys[0][second].any()
    table.free("a")
    table.free("b")
    assert store.reserve("c", 3 * PAGE)
    store.zero_new_pages()
    assert not store.keys[0].any()


def test_pages_are_not_zeroed_if_attention_skips_unused_slots() -> None:
    table = BlockTable(2 * PAGE)
    store = KVStore([LayerShape(1, 4, 4)], table, dtype=torch.float32, device=torch.device("cpu"), zero_on_reuse=False)
    store.keys[0][1:] = torch.inf
    assert store.reserve("a", 2 * PAGE)
    store.zero_new_pages()
    assert store.keys[0][1:].isinf().all()


def test_a_page_is_contiguous_across_layers() -> None:
    table = BlockTable(3 * PAGE)
    store = KVStore([LayerShape(2, 4, 6), LayerShape(1, 8, 2)], table, dtype=torch.float32, device=torch.device("cpu"))
    assert store.pages.shape == (4, PAGE * (2 * 10 + 10))
    assert store.position_bytes == 4 * (2 * 10 + 10)
    for number, tensor in enumerate((*store.keys, *store.values)):
        tensor[2] = number + 1
    assert store.pages[2].all()
    assert not store.pages[[0, 1, 3]].any()
    assert [tuple(tensor.shape) for tensor in (*store.keys, *store.values)] == [
        (4, PAGE, 8), (4, PAGE, 8), (4, PAGE, 12), (4, PAGE, 2)
    ]  # fmt: skip


def test_the_budget_is_allocated_at_once_and_holds_in_bytes() -> None:
    kv_tokens, row_bytes = 5 * PAGE + 3, 2 * 4 * 4
    table = BlockTable(kv_tokens)
    store = KVStore([LayerShape(1, 4, 4)] * 2, table, dtype=torch.float32, device=torch.device("cpu"))
    assert table.tokens <= kv_tokens
    assert store.nbytes == 2 * row_bytes * (table.tokens + PAGE)  # plus the padding page
    addresses = [tensor.data_ptr() for tensor in (*store.keys, *store.values)]
    for number in range(50):
        tokens = (number % 7,) * 40
        assert store.admit(KvRequest(str(number), tokens, max_len=41), SALT) is not None
        store.zero_new_pages()
        plan = StepPlan(
            0, (Slice(str(number), table.session_pages(str(number)).length, tokens[-8:], 0, SamplingParams(), 1),)
        )
        table.begin(plan)
        table.commit(plan)
        table.free(str(number))
    assert store.nbytes == 2 * row_bytes * (table.tokens + PAGE)
    assert addresses == [tensor.data_ptr() for tensor in (*store.keys, *store.values)]


@given(st.integers(1, 100_000))
def test_padding_covers_every_length_and_wastes_at_most_a_quarter(kv_len: int) -> None:
    need = -(-kv_len // 128)
    assert need <= padded_blocks(kv_len) <= need * 1.25


def test_memory_is_committed_lazily() -> None:
    table = BlockTable(1 << 16)
    before = psutil.Process().memory_info().rss
    store = KVStore([LayerShape(4, 64, 64)] * 2, table, dtype=torch.float32, device=torch.device("cpu"))
    assert store.nbytes > 1 << 28
    assert psutil.Process().memory_info().rss - before < store.nbytes / 10
    assert store.reserve("a", PAGE)
    store.zero_new_pages()
    assert psutil.Process().memory_info().rss - before < store.nbytes / 10
    assert not store.keys[1][: 4 * PAGE].any()
