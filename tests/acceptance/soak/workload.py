"""The tenants, their seeded requests, and the output that each request must get."""

import random
import string
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
from paceline.engine.fake.engine import FakeEngine, parse_options
from paceline.engine.fake.tokenizer import IM_END, IM_START, VOCAB_SIZE
from paceline.engine.sampling.noise import dense_exponentials
from paceline_client import Speculation

from tests.acceptance.chaos.workload import SPECULATIONS

TARGET = "fake:step_ms=50,row_ms=0.08"  # rows take time, or no verifier would load a prefix instead of computing it
DRAFT_MODEL = "fake:quality=0.8,step_ms=10"

SDK_GENERATE, SDK_CHAT = "SDK generate", "SDK chat"
COMPLETIONS, CHAT, RESPONSES, MESSAGES = "/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages"
API_WEIGHTS = {SDK_GENERATE: 2, SDK_CHAT: 2, COMPLETIONS: 1, CHAT: 1, RESPONSES: 1, MESSAGES: 1}

ADMIN = "admin"
UNLIMITED = "unlimited"
ROAMING = "roaming"  # has budgets, and uses every router
PINNED = "pinned"  # has budgets, and uses only the router that is never killed, so its count must be exact
CAPPED = "capped"  # like PINNED, but it uses up its budget
TENANT_WEIGHTS = {UNLIMITED: 72, ROAMING: 20, PINNED: 6, CAPPED: 2}

SPECULATION_WEIGHTS = (3, 2, 1, 4)  # auto, n-gram, draft model and off
CANCELLED_SHARE = 0.03
LONG_SHARE = 0.005
LONG_TOKENS = 140  # more than one grant of credit
PREFIX_LENGTHS = (0, 64, 128, 288)  # the longest is listed in the routers' shared index
NUM_LIVE_PREFIXES = 256
REQUESTS_PER_NEW_PREFIX = 20


def api_key(tenant: str) -> str:
    return f"pk-soak-0123456789-{tenant}"


def keys_file(response_cap: int) -> dict[str, Any]:
    ample = {"tokens_per_month": 10**12, "responses_per_day": 10**9}
    settings = {ADMIN: {"admin": True}, UNLIMITED: {}, ROAMING: ample, PINNED: ample}
    settings[CAPPED] = {"responses_per_month": response_cap}
    return {api_key(tenant): {"tenant": tenant, **fields} for tenant, fields in settings.items()}


@dataclass(frozen=True, slots=True)
class Request:
    request_id: str
    tenant: str
    api: str
    streamed: bool
    prompt: str
    max_tokens: int
    temperature: float
    seed: int
    num_choices: int
    speculation: Speculation
    cancel_after_s: float | None

    @property
    def uses_sdk(self) -> bool:
        return self.api in (SDK_GENERATE, SDK_CHAT)

    @property
    def messages(self) -> list[dict[str, str]]:
        return [{"role": "user", "content": self.prompt}]

    @property
    def prompt_tokens(self) -> list[int]:
        if self.api in (SDK_GENERATE, COMPLETIONS):
            return [*self.prompt.encode()]
        return [IM_START, *f"user\n{self.prompt}".encode(), IM_END, *b"\n", IM_START, *b"assistant\n"]


def make_request(seed: int, number: int) -> Request:
    """Every prompt is new, but begins with one of a slowly changing set of prefixes."""
    rng = random.Random(f"request {seed} {number}")
    prefix_rng = random.Random(number // REQUESTS_PER_NEW_PREFIX + rng.randrange(NUM_LIVE_PREFIXES))
    api = _weighted_choice(rng, API_WEIGHTS)
    return Request(
        request_id=f"soak-{number}",
        tenant=_weighted_choice(rng, TENANT_WEIGHTS),
        api=api,
        streamed=rng.random() < 0.5,
        prompt=_letters(prefix_rng, prefix_rng.choice(PREFIX_LENGTHS)) + _letters(rng, rng.randint(8, 64)),
        max_tokens=LONG_TOKENS if rng.random() < LONG_SHARE else rng.randint(1, 10),
        temperature=rng.choice((0.0, 0.6, 0.8)),
        seed=rng.getrandbits(31),
        num_choices=rng.choice((2, 3)) if api in (COMPLETIONS, CHAT) and rng.random() < 0.15 else 1,
        speculation=rng.choices(SPECULATIONS, SPECULATION_WEIGHTS)[0],
        cancel_after_s=rng.uniform(0, 1.5) if rng.random() < CANCELLED_SHARE else None,
    )


def _weighted_choice(rng: random.Random, weights: dict[str, int]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]


def _letters(rng: random.Random, length: int) -> str:
    return "".join(rng.choices(string.ascii_lowercase, k=length))


def expected_tokens(request: Request, choice: int) -> list[int]:
    """Decode from the model's logits and the seed's noise alone: without a server, KV cache, batch or draft."""
    noise = None
    if request.temperature:
        coordinates = [(request.seed, choice, position) for position in range(request.max_tokens)]
        noise = np.log(dense_exponentials(coordinates, VOCAB_SIZE))
    tokens = request.prompt_tokens
    prompt_length = len(tokens)
    for position in range(request.max_tokens):
        scores = _model().next_logits(tokens).numpy().astype(np.float64)
        tokens.append(int((scores if noise is None else scores / request.temperature - noise[position]).argmax()))
        if tokens[-1] == IM_END:
            break
    return tokens[prompt_length:]


def text_of(tokens: list[int]) -> str:
    return bytes(token for token in tokens if token != IM_END).decode(errors="replace")


@cache
def _model() -> FakeEngine:
    return FakeEngine(parse_options(TARGET))
