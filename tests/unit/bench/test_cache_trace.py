"""What the replay of traces counts as a hit, and what it mixes in."""

from __future__ import annotations

import pytest
from paceline.cache.eviction import EvictionPolicy

from bench.cache import trace


@pytest.mark.parametrize("ask", [trace.lru(10), trace.tier(EvictionPolicy(10))])
def test_only_a_prompts_beginning_hits(ask: trace.Ask) -> None:
    requests = [([b"a", b"b"], True), ([b"a", b"b", b"c", b"d"], True), ([b"x", b"y"], False), ([b"a", b"e"], True)]
    assert trace.hit_rate(ask, requests) == 100 * (0 + 2 + 1) / 8


def test_a_sample_is_of_prompts_that_repeat_each_other() -> None:
    prompts: list[trace.Prompt] = [[b"x"], [b"a", b"b"], [b"y", b"b"], [b"a", b"b", b"c"], [b"a", b"b", b"d"]]
    assert trace.repeated(prompts, 2) == [prompts[1], prompts[3]]


def test_one_off_prompts_have_the_lengths_of_the_others() -> None:
    prompts: list[trace.Prompt] = [[b"a"], [b"a", b"b"], [b"a", b"b", b"c"]]
    mixed = trace.with_one_offs(prompts)
    once = [prompt for prompt, counts in mixed if not counts]
    assert [prompt for prompt, counts in mixed if counts] == prompts
    assert sorted(map(len, once)) == [1, 2, 3]
    assert len({key for prompt in once for key in prompt}) == 6
