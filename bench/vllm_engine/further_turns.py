"""Times one more turn of a long conversation, all of whose earlier turns are cached."""

import json
import random
import time
from collections.abc import Mapping, Sequence

import aiohttp
from tokenizers import Tokenizer

from bench.lib import stats
from bench.vllm_engine import servers

MESSAGE_TOKENS = 250  # a turn adds two messages
NUM_TURNS = 15
NUM_WARM_UP_TURNS = 2
MAX_RATIO = 1.25


def _messages(tokenizer: Tokenizer, count: int) -> list[dict[str, str]]:
    generator = random.Random(count)  # noqa: S311
    tokens = tokenizer.decode_batch([[token] for token in range(tokenizer.get_vocab_size())])
    words = [word for word in tokens if word.startswith(" ") and word[1:].isalpha() and word.isascii()]
    return [
        {"role": ("user", "assistant")[index % 2], "content": "".join(generator.choices(words, k=MESSAGE_TOKENS))}
        for index in range(count)
    ]


async def _first_token_s(http: aiohttp.ClientSession, url: str, messages: Sequence[Mapping[str, str]]) -> float:
    request = {"model": servers.MODEL_NAME, "messages": messages, "max_tokens": 8, "temperature": 0, "stream": True}
    body = json.dumps(request | {"ignore_eos": True}).encode()
    started_s = time.perf_counter()
    async with http.post(
        f"{url}/v1/chat/completions", data=body, headers={"Content-Type": "application/json"}
    ) as reply:
        reply.raise_for_status()
        await servers.read_to_first_text(reply)
        elapsed_s = time.perf_counter() - started_s
        await reply.read()
    return elapsed_s


async def measure(ours: str, theirs: str, tokenizer: Tokenizer, num_tokens: int) -> bool:
    """Both URLs get the same conversation, turn by turn."""
    first = num_tokens // MESSAGE_TOKENS | 1  # it ends with the user's message
    messages = _messages(tokenizer, first + 2 * (NUM_WARM_UP_TURNS + NUM_TURNS))
    seconds: dict[str, list[float]] = {ours: [], theirs: []}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(servers.TIMEOUT_S)) as http:
        for turn, end in enumerate(range(first, len(messages), 2)):
            for url in stats.alternating(turn, seconds):
                seconds[url].append(await _first_token_s(http, url, messages[:end]))
    own, rival = (seconds[url][NUM_WARM_UP_TURNS:] for url in (ours, theirs))
    title = f"a further turn at {num_tokens} tokens"
    print(f"{title}, Paceline: {stats.millis(own)} ms to the first token")
    print(f"{title}, vllm serve: {stats.millis(rival)} ms to the first token")
    return stats.goal_at_most(f"{title}, against vllm serve", stats.ratio(own, rival), MAX_RATIO)
