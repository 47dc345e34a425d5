"""How much of each prompt earlier requests had already sent, and how much of that the server had cached."""

from collections.abc import Sequence
from dataclasses import dataclass

from tests.acceptance.agents.recorder import Exchange

REPORTING_FIELDS = {"return_token_ids": True, "stream_options": {"include_usage": True}}
"""With these, a streamed chat completion reports its prompt and its usage."""


@dataclass(frozen=True, slots=True)
class Reuse:
    """The token counts of one request."""

    prompt_tokens: int
    unchanged_tokens: int
    """The longest prefix that the prompt shares with an earlier one."""
    cached_tokens: int
    output_tokens: int


def prompt_of(exchange: Exchange) -> list[int]:
    """Return the prompt's token ids, or none if the response did not get that far."""
    return next((event["prompt_token_ids"] for event in exchange.events() if event.get("prompt_token_ids")), [])


def measure_reuse(exchanges: Sequence[Exchange], earlier: Sequence[Exchange]) -> list[Reuse]:
    """Return the counts of the requests that finished."""
    prompts = [prompt_of(exchange) for exchange in earlier]
    counts = []
    for exchange in exchanges:
        prompt = prompt_of(exchange)
        unchanged = max((_shared_prefix_len(prompt, other) for other in prompts), default=0)
        prompts.append(prompt)
        if usage := next((event["usage"] for event in exchange.events() if event.get("usage")), None):
            cached = usage["prompt_tokens_details"]["cached_tokens"]
            counts.append(Reuse(usage["prompt_tokens"], unchanged, cached, usage["completion_tokens"]))
    return counts


def cached_share(counts: Sequence[Reuse]) -> float:
    """Return the share of the unchanged tokens that were cached, or 0 if there were none.

    The cache also holds earlier output. Such hits do not make up for another request's misses.
    """
    unchanged = sum(count.unchanged_tokens for count in counts)
    cached = sum(min(count.cached_tokens, count.unchanged_tokens) for count in counts)
    return cached / unchanged if unchanged else 0.0


def _shared_prefix_len(first: Sequence[int], second: Sequence[int]) -> int:
    differences = (index for index, (ours, theirs) in enumerate(zip(first, second, strict=False)) if ours != theirs)
    return next(differences, min(len(first), len(second)))
