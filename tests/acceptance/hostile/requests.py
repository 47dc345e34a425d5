"""Requests by number: each is a function of the seed, its number and the fleet, so that any can be sent again."""

from __future__ import annotations

import random

from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation

from tests.acceptance.hostile import over_grpc, over_http, values
from tests.acceptance.hostile.sent import Calls, Door, Facts, Maker, Sent

KINDS: dict[Maker, float] = {
    over_http.options: 24,
    over_grpc.options: 22,
    over_grpc.session: 10,
    over_grpc.any_method: 9,
    over_http.broken_json: 8,
    over_http.wrong_types: 7,
    over_http.inner_parts: 6,
    over_http.heads: 4,
    over_grpc.odd_calls: 3,
    over_http.leaving: 3,
    over_http.looks: 2,
    over_grpc.frames: 1.5,
    over_http.slow: 0.3,
    over_http.huge: 0.2,
}
"""Every kind of request, and how many of a hundred are of it."""
_USUAL = {
    "temperature": 0.8, "top_p": 0.9, "top_k": 40, "logprobs": 3, "repetition_penalty": 1.1, "frequency_penalty": 0.2,
}  # fmt: skip


def request(seed: int, number: int, facts: Facts) -> Sent:
    """The request of a number."""
    rng = random.Random(f"{seed} {number}")  # which requests there are
    (make,) = rng.choices(list(KINDS), weights=list(KINDS.values()))
    return make(rng, f"hostile-{seed}-{number}", facts)


def valid(seed: int, number: int) -> Sent:
    """What is sent for comparison: short questions, for as many tokens, with options as people set them."""
    rng = random.Random(f"{seed} valid {number}")  # which requests there are
    text = values.LOREM[rng.randrange(40) :][: rng.randint(8, 36)]
    options = {name: value for name, value in _USUAL.items() if rng.randrange(2)}
    options |= {"max_tokens": rng.randint(1, 4), "seed": number}
    if rng.randrange(2):
        return over_http.post(over_http.COMPLETIONS, {"prompt": text, **options})
    sampling = common.SamplingOptions(**options)  # type: ignore[arg-type]  # the names are the same
    return Calls(
        Door.GRPC, (over_grpc.call(over_grpc.GENERATE, generation.GenerateRequest(text=text, sampling=sampling)),)
    )
