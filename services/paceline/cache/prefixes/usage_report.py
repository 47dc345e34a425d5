"""Sums and words what verifiers report about their prefix caches."""

from collections import Counter
from collections.abc import Iterable, Mapping

from paceline.common.types.workers import PROMPT_SOURCES, TierCapacity


def total_capacities(capacities: Iterable[TierCapacity]) -> dict[str, int]:
    """Return tokens by tier. A shared store counts once, for the model with the largest KV cache."""
    totals: Counter[str] = Counter()
    shared: dict[tuple[str, str], int] = {}
    for capacity in capacities:
        if capacity.store_id:
            key = capacity.tier, capacity.store_id
            shared[key] = min(capacity.tokens, shared.get(key, capacity.tokens))
        else:
            totals[capacity.tier] += capacity.tokens
    for (tier, _), tokens in shared.items():
        totals[tier] += tokens
    return dict(totals)


def format_capacities(tokens_by_tier: Mapping[str, int]) -> str:
    tiers = ", ".join(f"{tier} {tokens:,}" for tier, tokens in tokens_by_tier.items())
    return f"cache capacity in tokens: {tiers}"


def format_prompt_tokens(tokens_by_source: Mapping[str, int]) -> str:
    if not (total := sum(tokens_by_source.values())):
        return "prompt tokens: none yet"
    sources = [source for source in dict.fromkeys((*PROMPT_SOURCES, *tokens_by_source)) if tokens_by_source.get(source)]
    shares = (f"{source} {100 * tokens_by_source[source] / total:.1f} %" for source in sources)
    return f"prompt tokens: {total:,}; {', '.join(shares)}"
