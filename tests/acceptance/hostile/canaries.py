"""Good questions whose answers are known, asked again and again beside whatever else comes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

import httpx
from paceline_client import AsyncClient, GenerateOptions, PacelineError, Speculation

from tests.acceptance.hostile.sending import DEADLINE_S, Fleet
from tests.acceptance.hostile.sent import Door, short

PROMPT = "The riders behind the lead rider"
TOKENS = 8
PAUSE_S = 0.05
_BODIES: tuple[dict[str, Any], ...] = (
    {"prompt": PROMPT, "temperature": 0, "logprobs": 5},
    {"messages": [{"role": "user", "content": PROMPT}], "temperature": 0.8, "top_p": 0.9, "seed": 7, "logprobs": True},
    {"prompt": PROMPT, "seed": 8, "repetition_penalty": 1.2, "speculation": {"mode": "off"}, "logprobs": 2},
)
_OPTIONS: tuple[GenerateOptions, ...] = (
    {"max_tokens": TOKENS, "temperature": 0.0, "logprobs": 5, "speculation": Speculation("fixed", 4)},
    {"max_tokens": TOKENS, "temperature": 0.9, "top_k": 50, "seed": 9, "frequency_penalty": 0.5},
    {"max_tokens": TOKENS, "seed": 10, "regex": "[a-z ]+", "logprobs": 1},
)


@dataclass(frozen=True, slots=True)
class Heard:
    """One answer to a canary."""

    began: float
    """By the machine's monotonic clock."""
    seconds: float
    wrong: str = ""
    """What was expected and what came, if they differ by as much as a bit."""


class Canaries:
    """Make them with ``canaries``."""

    def __init__(self, http: httpx.AsyncClient, client: AsyncClient) -> None:
        self._http, self._client = http, client
        self._expected: list[object] = []
        self.heard: list[Heard] = []

    async def learn(self) -> None:
        """Ask everything once, while nothing else is going on."""
        self._expected = [await self._ask(place) for place in range(len(_BODIES) + len(_OPTIONS))]

    async def sing(self, until: Callable[[], bool]) -> None:
        """Ask one after the other until told to stop."""
        place = 0
        while not until():
            began = time.monotonic()
            try:
                got = await self._ask(place)
            except (PacelineError, httpx.HTTPError) as error:
                got = repr(error)
            expected = self._expected[place]
            wrong = "" if got == expected else f"expected {short(repr(expected))}, got {short(repr(got))}"
            self.heard.append(Heard(began, time.monotonic() - began, wrong))
            place = (place + 1) % len(self._expected)
            await asyncio.sleep(PAUSE_S)

    async def _ask(self, place: int) -> object:
        if place < len(_BODIES):
            body = {**_BODIES[place], "max_tokens": TOKENS}
            path = "/v1/completions" if "prompt" in body else "/v1/chat/completions"
            answer = await self._http.post(path, json=body)
            return answer.json().get("choices", answer.text)
        told = await self._client.generate(PROMPT, **_OPTIONS[place - len(_BODIES)])
        return told.text, tuple((token.id, token.logprobs) for token in told.tokens)


@asynccontextmanager
async def canaries(fleet: Fleet) -> AsyncIterator[Canaries]:
    """Canaries that know what to expect."""
    (http,), (address,) = fleet.addresses[Door.HTTP], fleet.addresses[Door.GRPC]
    async with (
        httpx.AsyncClient(base_url=f"http://{http}", timeout=DEADLINE_S) as bodies,
        AsyncClient(address, timeout=DEADLINE_S) as client,
    ):
        out = Canaries(bodies, client)
        await out.learn()
        yield out


def sing_apart(fleet: Fleet, line: Connection) -> None:
    """For a process of their own, so that they wait for nobody but the fleet: says when they have learnt, sings until
    something is said, and sends what was heard."""

    async def song() -> None:
        async with canaries(fleet) as singing:
            line.send(None)
            await singing.sing(line.poll)
            line.send(singing.heard)

    asyncio.run(song())
