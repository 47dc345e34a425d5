"""Prompt options and cache salts with fallbacks and budgets."""

from tests.unit.router.router_workers import VLLM_CAPABILITIES
from tests.unit.router.routes.kit import complete, router, verifiers

ONLY_FALLBACK = {"model": "absent", "fallbacks": ["big", "small"]}


async def test_a_fallback_truncates_and_salts_share_one_budget(tmp_path):
    async with (
        verifiers(VLLM_CAPABILITIES) as workers,
        router(tmp_path, workers, ONLY_FALLBACK, {"ann": {"tokens_per_day": 20}}) as served,
    ):
        fields = {"prompt": "a" * 900, "truncate_prompt_tokens": 6, "verification_mode": "rejection", "temperature": 1}
        *answered, refused = [await complete(served, "ann", cache_salt=salt, **fields) for salt in "xyz"]
    for response in answered:  # `big` lacks rejection mode
        assert (response.json()["model"], response.json()["usage"]["total_tokens"]) == ("small", 10)
    assert refused.status_code == 429
