"""Finished, cancelled and preempted requests leak no KV page, session, task or file descriptor."""

import pytest

from bench.lib.leaks import check_for_leaks


@pytest.mark.e2e
async def test_requests_under_kv_cache_pressure_leak_nothing() -> None:
    await check_for_leaks(num_requests=100)
