"""Tokens get their text from the server's list, or else from their round."""

import pytest
from paceline_client import ServerError, Token, TokenSource
from paceline_client._proto import common_pb2

from tests.unit.client.test_client_scripted import TEXT, Act, AnyClient, FakeRouter, Server, started, tokens_at


async def generate(*acts):
    async with Server(FakeRouter(*acts)) as server, AnyClient("async", server.address) as client:
        return await client.generate()


def two_tokens(texts):
    response = tokens_at(0, [common_pb2.TOKEN_SOURCE_ACCEPTED] * 2)
    response.tokens.token_texts.extend(texts)
    return Act(responses=(started(), response))


async def test_tokens_have_the_listed_texts():
    result = await generate(two_tokens(["t0 ", "t1 "]))
    assert [token.text for token in result.tokens[:2]] == ["t0 ", "t1 "]


async def test_a_list_of_the_wrong_length_is_a_protocol_error():
    with pytest.raises(ServerError, match="token_texts: expected 2, got 1"):
        await generate(two_tokens(["t0 "]))


async def test_without_a_list_the_last_token_has_the_text_of_its_round():
    result = await generate()
    assert [token.text for token in result.tokens[:4]] == ["", "", "t0 t1 t2 ", "t3 "]


async def test_a_partly_repeated_round_repeats_no_text():
    result = await generate(Act(tokens=4), Act(repeat=1))
    assert "".join(token.text for token in result.tokens) == TEXT


async def test_a_token_that_is_built_without_text_equals_the_received_one():
    result = await generate()
    assert result.tokens[3] == Token(103, 3, TokenSource.TARGET_ONLY, None, "target-model", 2, "", None)
