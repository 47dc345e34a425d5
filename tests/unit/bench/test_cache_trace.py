"""Trace replay: hit counting, sampling and one-off prompts."""

from __future__ import annotations

import pytest
from paceline.prefix_cache.eviction import EvictionPolicy

from bench.cache import trace


@pytest.mark.parametrize("access", [trace.lru_cache(10), trace.policy_cache(EvictionPolicy(10))])
def test_only_a_prefix_counted_as_a_hit(access: trace.Access) -> None:
    requests = [([b"a", b"b"], True), ([b"a", b"b", b"c", b"d"], True), ([b"x", b"y"], False), ([b"a", b"e"], True)]
    assert trace.hit_rate(access, requests) == 100 * (0 + 2 + 1) / 8


def test_a_sample_consists_of_prompts_with_shared_prefixes() -> None:
    prompts: list[trace.Prompt] = [[b"x"], [b"a", b"b"], [b"y", b"b"], [b"a", b"b", b"c"], [b"a", b"b", b"d"]]
    assert trace.sample_shared_prefixes(prompts, 2) == [prompts[1], prompts[3]]


def test_one_off_prompts_have_the_lengths_of_the_others() -> None:
    prompts: list[trace.Prompt] = [[b"a"], [b"a", b"b"], [b"a", b"b", b"c"]]
    mixed = trace.with_one_offs(prompts)
    one_offs = [prompt for prompt, counted in mixed if not counted]
    assert [prompt for prompt, counted in mixed if counted] == prompts
    assert sorted(map(len, one_offs)) == [1, 2, 3]
    assert len({key for prompt in one_offs for key in prompt}) == 6
