"""Paceline's side of a case."""

import secrets
import statistics
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from bench.lib import stats
from bench.lib.progress import log_elapsed
from bench.lib.stats import alternating
from bench.native_peers import documents
from bench.speculation.pair.auto.draft_replay import load_codec
from bench.speculation.pair.client import DEFAULT, PLAIN, Client, Response, Speculation
from bench.speculation.pair.pairs import Pair, round_summary
from bench.speculation.pair.testbed import SIDES
from bench.speculation.pair.workload import WARM_UP, Prompt

WARM_UP_TOKENS = 3
ANSWER_TOKENS = 160
"""Requested after a document, but not all read: a draft model need not prefill for a short answer."""
_PREFILL_SAMPLE_TOKENS = 12  # several rounds, so that a late prefill of the draft model shows
_WARM_UP = replace(WARM_UP, thinking=False)


def prefill_s(response: Response) -> float:
    """Return the time to the first token, plus the longest later stall, in which a draft model may be prefilling."""
    gaps = [later - earlier for earlier, later in pairwise(sorted(set(response.arrivals)))] or [0.0]
    return response.ttft_s + max(gaps) - statistics.median_low(gaps)


def prefill_rate(response: Response) -> float:
    return len(response.prompt_tokens) / prefill_s(response)


@dataclass(frozen=True, slots=True)
class Reading:
    """A document that was prefilled for a first question, and further questions about it."""

    prompt: Prompt
    first: Response
    pairs: Sequence[Pair]


class Ours:
    """A new cache salt keeps a request from every stored prefix and earlier answer."""

    def __init__(self, client: Client, arguments: Namespace) -> None:
        self.compared: list[tuple[Response, Response]] = []  # plain and default responses to one prompt
        self.short_prefill_rates: list[float] = []
        self._client = client
        self._arguments = arguments

    async def warm_up(self, num_tokens: int = WARM_UP_TOKENS) -> None:
        await self._client.complete(_WARM_UP, DEFAULT, num_tokens)

    async def token_ids(self, prompt: Prompt) -> list[int]:
        return (await self._client.complete(prompt, PLAIN, 1)).prompt_tokens

    async def complete(self, prompt: Prompt, speculation: Speculation, max_tokens: int) -> Response:
        await self.warm_up()
        return await self._client.complete(prompt, speculation, max_tokens, cache_salt=secrets.token_hex())

    async def prefill(self, prompt: Prompt, salt: str = "") -> Response:
        await self.warm_up()
        response = await self._answer(prompt, DEFAULT, _PREFILL_SAMPLE_TOKENS, salt or secrets.token_hex())
        await self.token_ids(_WARM_UP)  # waits for the cancelled request's last step
        return response

    async def read(self, model: str, num_tokens: int) -> Reading:
        codec = load_codec(model)
        overhead = len(await self.token_ids(_WARM_UP)) - len(codec.encode(_WARM_UP.text, special=False))
        prompt, *others = documents.questions(
            num_tokens, lambda text: overhead + len(codec.encode(text, special=False))
        )
        salt = secrets.token_hex()
        log_elapsed(f"Paceline prefills {num_tokens} tokens")
        first = await self.prefill(prompt, salt)
        print(
            f"Paceline, {len(first.prompt_tokens)} uncached tokens: first token after {first.ttft_s:.1f} s, "
            f"longest later stall {prefill_s(first) - first.ttft_s:.1f} s; {prefill_rate(first):.3g} tokens/s",
            flush=True,
        )
        pairs = [await self._pair(turn, other, salt) for turn, other in enumerate(others[: self._arguments.repeats])]
        for side in SIDES:
            responses = [getattr(pair, side) for pair in pairs]
            rates = stats.spread([response.rate for response in responses])
            waits = stats.spread([response.ttft_s for response in responses])
            print(f"  {len(pairs)} more questions, {side}: {rates} tokens/s, first token after {waits} s")
            print(f"    {round_summary(responses)}")
        print(f"  speculative gain: {stats.spread([pair.speedup for pair in pairs])}", flush=True)
        return Reading(prompt, first, pairs)

    async def _pair(self, turn: int, prompt: Prompt, salt: str) -> Pair:
        length = self._arguments.max_tokens
        sides = alternating(turn, SIDES.items())
        pair = Pair(prompt, **{side: await self._answer(prompt, mode, length, salt) for side, mode in sides})
        plain, default = (replace(response, tokens=response.tokens[:length]) for response in (pair.plain, pair.default))
        self.compared.append((plain, default))
        log_elapsed(str(pair))
        return pair

    async def _answer(self, prompt: Prompt, speculation: Speculation, num_tokens: int, salt: str) -> Response:
        return await self._client.complete(
            prompt, speculation, ANSWER_TOKENS, counters=True, cancel_after=num_tokens, cache_salt=salt
        )
