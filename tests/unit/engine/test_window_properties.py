"""Whatever sessions do, every row finds the entries of its window, and no step runs out of pages."""

import random
from collections import Counter

import pytest
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.sizes import MAX_DRAFTS, PAGE
from paceline.engine.kv_cache.windows import WindowCapacity, WindowLimits

from tests.models.engine_tiny import greedy_slice, plan

BRANCH_TOKENS = 100


class Scheduler:
    """A text is a path of branches. An entry is its position and the branches before it."""

    def __init__(self, rng):
        self.rng = rng
        self.limits = WindowLimits(rng.choice((1, 16, 17, 18, 50, 128)), rng.choice((7, 96, 256)))
        pages = self.limits.pages_for(rng.choice((1, 2, 5)))
        self.table = BlockTable(rng.choice((1024, 4096)), windows=WindowCapacity(pages, self.limits, 8))
        self.memory = {}
        self.texts = {}
        self.prompt_lens = {}
        self.computed = {}
        self.counts = Counter()

    def admit(self, name):
        tokens = [branch for branch in self.rng.choices((1, 2), k=9) for _ in range(BRANCH_TOKENS)]
        length = self.rng.randint(1, 600)
        allocation = self.table.admit(KvRequest(name, tokens[:length], length), b"salt")
        self.counts["refused" if allocation is None else "hit" if allocation.reused else "miss"] += 1
        if allocation is not None:
            self.texts[name], self.prompt_lens[name], self.computed[name] = tokens, length, allocation.reused

    def free(self, name):
        self.table.free(name, keep=self.rng.random() < 0.9)
        del self.computed[name]

    def step(self, *, is_follow_up):
        budget, slices = self.limits.step_tokens, []
        for name, start in self.computed.items():
            in_prompt = start < self.prompt_lens[name]
            wanted = self.prompt_lens[name] - start if in_prompt else self.rng.choice((1, 3, 1 + MAX_DRAFTS))
            tokens = self.texts[name][start : start + min(wanted, budget)]
            if (
                tokens
                and not (in_prompt and is_follow_up)
                and self.table.reserve(name, start + len(tokens)) is not None
            ):
                slices.append(greedy_slice(name, start, tokens))
                self.computed[name] += len(tokens) if in_prompt else self.rng.randint(1, len(tokens))
                budget -= len(tokens)
        if slices:
            self.table.begin(plan(*slices))
            self.attend(slices)
            self.table.commit(plan(*slices))

    def attend(self, slices):
        for piece in slices:
            for position in range(piece.start, piece.end):
                address, entry = self.locate(piece.session_id, position)
                self.memory[address] = entry if position < self.computed[piece.session_id] else "rejected"
        for piece in slices:
            for position in range(max(0, piece.start + 1 - self.limits.window_tokens), self.computed[piece.session_id]):
                address, entry = self.locate(piece.session_id, position)
                assert self.memory[address] == entry

    def locate(self, name, position):
        page = self.table.windows.pages(name)[position // PAGE]
        assert page
        return (page, position % PAGE), (position, self.texts[name][: position + 1 : BRANCH_TOKENS])


@pytest.mark.parametrize("seed", range(16))
def test_random_schedules(seed):
    rng = random.Random(seed)
    scheduler = Scheduler(rng)
    for index in range(150):
        scheduler.admit(f"s{index}")
        scheduler.step(is_follow_up=False)
        if rng.randrange(2):
            scheduler.step(is_follow_up=True)
        for name, length in list(scheduler.computed.items()):
            scheduler.table.publish(name, scheduler.texts[name], length)
            if rng.random() < 0.12:
                scheduler.free(name)
        scheduler.table.check_integrity()
    assert scheduler.counts.keys() == {"refused", "hit", "miss"}
