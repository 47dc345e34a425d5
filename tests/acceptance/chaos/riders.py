"""Clients that ask the same question again and again, over the SDK or plain HTTP, and notice what goes wrong."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, field
from enum import Enum
from itertools import pairwise
from typing import Any

import httpx
from paceline_client import AsyncClient, GenerateOptions, PacelineError, Speculation

DEADLINE_S = 180.0
"""Of an answer over the SDK, which has to bridge every outage by itself."""
HTTP_PAUSE_S = 0.5
"""Before plain HTTP asks again after an error, as OpenAI's clients do."""


class End(Enum):
    """How an answer ended."""

    SAME = "the same as ever"
    DIFFERENT = "different"
    LOST = "lost"
    """The SDK gave up."""
    TOLD = "ended by an error"
    """Over HTTP, and nobody can take it for anything else: a status, a last event, or a connection that broke off."""
    TRUNCATED = "truncated"
    """Over HTTP: a part of an answer that looks like the whole."""


class Told(Exception):
    """Plain HTTP's answer ended by an error."""


class Truncated(Exception):
    """Plain HTTP's answer ended, without an error and without its end."""


@dataclass(slots=True)
class Answer:
    """What a rider saw of one answer. Moments are by the machine's monotonic clock."""

    moments: list[float]
    """When something came; first of all, when it was asked for, and last, when it ended."""
    end: End = End.SAME
    words: str = ""
    """Of whatever went wrong."""
    resumes: int = 0
    streamed: bool = True

    def under_way(self, since: float, until: float) -> bool:
        """Whether it was, at any time between the two."""
        return self.moments[0] < until and self.moments[-1] > since

    def stall_s(self, since: float, until: float) -> float:
        """The longest time without anything new between the two."""
        return max([0.0, *(min(end, until) - max(start, since) for start, end in pairwise(self.moments))])


Ask = Callable[[Answer], Awaitable[object]]
"""Asks the question, notes in an answer what comes when, and returns all that came."""


@dataclass(slots=True)
class Rider:
    """One client with one question, and what became of it."""

    name: str
    ask: Ask
    expected: object = None
    """What a quiet cluster answers."""
    answers: list[Answer] = field(default_factory=list)

    async def learn(self) -> Answer:
        """Ask while the cluster is left in peace; whatever goes wrong is raised."""
        answer = Answer([time.monotonic()])
        self.expected = await self.ask(answer)
        return answer

    async def ride(self, until: Callable[[], bool]) -> None:
        """Ask again and again until told to stop."""
        while not until():
            answer = await self.once()
            if answer.end is End.TOLD:
                await asyncio.sleep(HTTP_PAUSE_S)

    async def once(self) -> Answer:
        """Ask, and judge what comes."""
        answer = Answer([time.monotonic()])
        answer.end, answer.words = await self._asked(answer)
        answer.moments.append(time.monotonic())
        self.answers.append(answer)
        return answer

    async def _asked(self, answer: Answer) -> tuple[End, str]:
        try:
            came = await self.ask(answer)
        except PacelineError as error:
            return End.LOST, f"{type(error).__name__}: {error}"
        except (httpx.HTTPError, Told) as error:
            return End.TOLD, str(error) or type(error).__name__
        except Truncated as error:
            return End.TRUNCATED, str(error)
        if came != self.expected:
            return End.DIFFERENT, f"expected {self.expected!r}, got {came!r}"
        return End.SAME, ""


# The ways to ask ------------------------------------------------------------------------------------------------------


def over_sdk(client: AsyncClient, prompt: str, options: GenerateOptions) -> Ask:
    """Over the SDK: tokens and text, within DEADLINE_S unless the options say more."""

    bounded: GenerateOptions = {"timeout": DEADLINE_S, **options}

    async def ask(answer: Answer) -> object:
        async with client.stream(prompt, **bounded) as stream:
            async for _ in stream:
                answer.moments.append(time.monotonic())
            whole = await stream.result()
        answer.resumes = whole.resumes
        return whole.token_ids, whole.text

    return ask


def over_http(web: httpx.AsyncClient, prompt: str, options: GenerateOptions, *, stream: bool) -> Ask:
    """Over plain HTTP: the text, and why it ended."""
    speculation = options.get("speculation") or Speculation()
    body = {**options, "prompt": prompt, "speculation": asdict(speculation), "stream": stream}

    async def ask(answer: Answer) -> object:
        text, finish, answer.streamed = "", None, stream
        async with web.stream("POST", "/v1/completions", json=body) as response:
            if response.status_code != httpx.codes.OK:
                raise Told(f"{response.status_code}: {(await response.aread()).decode()}")
            async for event in _events(response) if stream else _whole(response):
                answer.moments.append(time.monotonic())
                if "error" in event:
                    raise Told(f"a last event: {event['error']['message']}")
                (choice,) = event["choices"]
                text += choice["text"]
                finish = choice["finish_reason"] or finish
        return text, finish

    return ask


async def _events(response: httpx.Response) -> AsyncIterator[dict[str, Any]]:
    """What a stream of events tells; it isn't whole without its [DONE], nor after an error."""
    event: dict[str, Any] = {}
    async for line in response.aiter_lines():
        if line == "data: [DONE]":
            return
        if line:
            yield (event := json.loads(line.removeprefix("data: ")))
    raise Truncated(f"the last event was {event}")


async def _whole(response: httpx.Response) -> AsyncIterator[dict[str, Any]]:
    try:
        yield json.loads(await response.aread())
    except ValueError as error:
        raise Truncated(f"a body that is no JSON: {error}") from error


@asynccontextmanager
async def riders(
    grpc_address: str, http_url: str, questions: Sequence[tuple[str, GenerateOptions]], *, over_http_every: int = 0
) -> AsyncIterator[list[Rider]]:
    """A rider for each question; one in so many asks over HTTP, by turns as a stream and whole."""
    async with AsyncExitStack() as stack:
        # gRPC gives clients of one process a connection per spelling of the address: the kernel may spread them.
        spellings = [grpc_address.replace("127.0.0.1", host) for host in ("127.0.0.1", "localhost")]
        clients = [await stack.enter_async_context(AsyncClient(spelling)) for spelling in spellings]
        web = await stack.enter_async_context(httpx.AsyncClient(base_url=http_url, timeout=DEADLINE_S, trust_env=False))
        out = []
        for number, (prompt, options) in enumerate(questions):
            if over_http_every and number % over_http_every == 0:
                stream = number // over_http_every % 2 == 0
                ask, way = over_http(web, prompt, options, stream=stream), "HTTP, streamed" if stream else "HTTP"
            else:
                ask, way = over_sdk(clients[number % len(clients)], prompt, options), "the SDK"
            out.append(Rider(f"{prompt!r} over {way}", ask))
        yield out
