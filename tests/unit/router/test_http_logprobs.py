"""Log probabilities as vLLM writes them for the same tokens, and nothing lost where it would write one over another."""

from __future__ import annotations

import pytest
from paceline.router.http.logprobs import Transcript, chat_logprobs, completion_logprobs, prompt_logprobs
from paceline.text.output_processor import BYTE_SYMBOLS
from paceline.types.messages import TokenLogprobs

from tests.unit.text.tokenizers_kit import KINDS

CODEC, TOKENIZER = KINDS["byte-level"].codec, KINDS["byte-level"].tokenizer
PROMPT = CODEC.encode("hell", special=False)
HE, BEGIN, SECOND, THIRD, LAST, MARK = TOKENS = CODEC.encode("he 🎉!", special=False)
(*_, OTHER) = CODEC.encode("🎊", special=False)  # differs from 🎉 in its last byte
SCORES = [
    TokenLogprobs(-1.0, 1, (HE, MARK), (-1.0, -2.0)),
    TokenLogprobs(-3.0, 9, (HE, MARK), (-1.0, -2.0)),
    TokenLogprobs(-1.0, 1, (SECOND, THIRD), (-1.0, -float("inf"))),  # each leaves the character incomplete
    TokenLogprobs(-3.0, 9, (OTHER, SECOND), (-1.0, -2.0)),
    TokenLogprobs(-2.0, 2, (OTHER, LAST), (-1.0, -2.0)),
    TokenLogprobs(-1.0, 1, (MARK, CODEC.vocab_size - 1), (-1.0, -2.0)),
]


def transcript(*, ids: bool = False) -> Transcript:
    return Transcript(CODEC.detokenizer(PROMPT, special=True), ids=ids)


def test_completions() -> None:
    assert completion_logprobs(TOKENS, SCORES, transcript()) == {
        "tokens": ["he", "", "", "", " 🎉", "!"],
        "text_offset": [0, 2, 2, 2, 2, 4],
        "token_logprobs": [-1, -3, -1, -3, -2, -1],
        "top_logprobs": [
            {"he": -1, "!": -2},
            {"": -3, "he": -1, "!": -2},
            {"": -1, f"token_id:{THIRD}": -9999},
            {"": -3, f"token_id:{OTHER}": -1, f"token_id:{SECOND}": -2},
            {" 🎉": -2, " 🎊": -1},
            {"!": -1, "</s>": -2},
        ],
    }


def test_in_parts_they_are_as_at_once() -> None:
    whole, going = completion_logprobs(TOKENS, SCORES, transcript()), transcript()
    parts = [completion_logprobs([token], [each], going) for token, each in zip(TOKENS, SCORES, strict=True)]
    assert {name: [part[name][0] for part in parts] for name in whole} == whole


@pytest.mark.parametrize("data", [b"he \x80\xff he", b"\x80", b"\xc3 he", b"\xf0\x9f!\x9f", "é\ufffd!".encode()])
def test_offsets_are_the_lengths_of_what_was_told(data: bytes) -> None:
    """As vLLM's: bytes that are no text are told as nothing, and take no room."""
    symbols = {value: symbol for symbol, value in BYTE_SYMBOLS.items()}
    tokens = [token for byte in data if (token := TOKENIZER.token_to_id(symbols[byte])) is not None]
    told = completion_logprobs(tokens, [TokenLogprobs(-1.0, 1, (), ())] * len(tokens), transcript())
    assert told["text_offset"] == [len("".join(told["tokens"][:place])) for place in range(len(data))]
    assert "".join(told["tokens"]) == data.decode(errors="ignore")


def test_tokens_told_by_their_ids() -> None:
    told = completion_logprobs(TOKENS, SCORES, transcript(ids=True))
    assert told["tokens"] == [f"token_id:{token}" for token in TOKENS]
    assert told["text_offset"] == [len("".join(told["tokens"][:place])) for place in range(len(TOKENS))]
    assert told["top_logprobs"][3] == {f"token_id:{THIRD}": -3, f"token_id:{OTHER}": -1, f"token_id:{SECOND}": -2}
    assert completion_logprobs(TOKENS, SCORES, Transcript(None))["tokens"] == told["tokens"]


def test_the_bytes_of_a_chats_tokens_are_those_of_its_text() -> None:
    content = chat_logprobs(TOKENS, SCORES, transcript())["content"]
    assert b"".join(bytes(each["bytes"]) for each in content).decode() == "he 🎉!"
    assert [(top["token"], bytes(top["bytes"]).decode()) for top in content[4]["top_logprobs"]] == [
        (" 🎊", " 🎊"), (" 🎉", " 🎉")
    ]  # fmt: skip


def test_a_prompts_tokens_are_read_in_their_places() -> None:
    told = prompt_logprobs(TOKENS, SCORES[1:], Transcript(CODEC.detokenizer(special=True)))
    texts = [each and each[str(token)]["decoded_token"] for token, each in zip(TOKENS, told, strict=True)]
    assert texts == [None, "", "", "", " 🎉", "!"]


def test_a_prompts_own_token_comes_before_the_likeliest() -> None:
    told = prompt_logprobs(TOKENS[:3], SCORES[:2], Transcript(CODEC.detokenizer(special=True)))
    assert [list(each) for each in told if each] == [
        [str(BEGIN), str(HE), str(MARK)],
        [str(SECOND), str(HE), str(MARK)],
    ]
    likely = prompt_logprobs((HE, MARK), SCORES[:1], Transcript(CODEC.detokenizer(special=True)))[1]
    assert likely is not None
    assert list(likely.items()) == [
        (str(MARK), {"logprob": -2.0, "rank": 2, "decoded_token": "!"}),
        (str(HE), {"logprob": -1.0, "rank": 1, "decoded_token": "he"}),
    ]
