"""Runs in a tested environment: generates with both clients, and prints the SDK's folder."""

import asyncio
import sys
from pathlib import Path

import paceline_client
from paceline_client import AsyncClient, Client, Message

OPTIONS = {"max_tokens": 40, "seed": 7, "ignore_eos": True}
ASK = [Message("user", "Hello")]


async def chat(address):
    async with AsyncClient(address) as client:
        return await client.chat(ASK, **OPTIONS)


def main(address):
    with Client(address) as client:
        result = client.generate(messages=ASK, **OPTIONS)
    assert len(result.tokens) == OPTIONS["max_tokens"]
    assert "".join(token.text for token in result.tokens) == result.text
    assert asyncio.run(chat(address)).generation.token_ids == result.token_ids
    print(Path(paceline_client.__file__).parent)


if __name__ == "__main__":
    main(sys.argv[1])
