"""An evicted page keeps its content until a step writes it, because its copy to a cache tier may be queued."""

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.fake.engine import FakeEngine
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.blocks import KV
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.store import KVStore

KV_TOKENS = 3 * PAGE
SAVED, LOADED = 2, 3  # pages
REQUEST = KvRequest("new", (1,), KV_TOKENS)


class Real:
    def __init__(self):
        shapes = [LayerShape(kv_heads=1, key_dim=4, value_dim=4)]
        self.memory = KVStore(shapes, BlockTable(KV_TOKENS), dtype=torch.float32, device=torch.device("cpu"))

    def admit(self):
        self.memory.admit(REQUEST, b"salt")

    def step(self, plan):
        self.memory.zero_new_pages((piece.session_id, piece.start, piece.end) for piece in plan.slices)


class Fake:
    def __init__(self):
        self.memory = FakeEngine(kv_tokens=KV_TOKENS, sleep=None)

    def admit(self):
        self.memory.admit(REQUEST)

    def step(self, plan):
        self.memory.step(plan)


def plan_of(start, count):
    return StepPlan(1, (Slice("new", start, (1,) * count, 1, SamplingParams(temperature=0), 1),))


def read(memory, page):
    data = bytearray(memory.segments[KV])
    memory.read_pages(KV, [page], memoryview(data))
    return bytes(data)


@pytest.mark.parametrize("allocation", ["admit", "reserve"])
@pytest.mark.parametrize("kind", [Real, Fake])
def test_only_the_step_that_writes_it_clears_a_reallocated_page(kind, allocation):
    engine = kind()
    memory = engine.memory
    content = b"\1" * memory.segments[KV]
    memory.write_pages(KV, [SAVED], memoryview(content))
    if allocation == "admit":
        engine.admit()
    else:
        memory.reserve("new", KV_TOKENS)
    memory.write_pages(KV, [LOADED], memoryview(content))  # a load that was queued before the copy
    assert read(memory, SAVED) == content

    engine.step(plan_of(0, PAGE))  # it was under way when the page was evicted
    assert read(memory, SAVED) == content

    engine.step(plan_of(PAGE, 1))
    assert read(memory, SAVED)[-4:] != content[-4:]
    assert read(memory, LOADED) == content
