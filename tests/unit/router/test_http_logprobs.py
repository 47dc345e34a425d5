"""Log probabilities match vLLM's format, except that tokens with identical text do not overwrite each other."""

import pytest
from paceline.common.types.messages import TokenLogprobs
from paceline.router.http.logprobs import TokenCursor, chat_logprobs, completion_logprobs, prompt_logprobs
from paceline.text.output_processor import BYTE_SYMBOLS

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


def cursor(*, ids: bool = False) -> TokenCursor:
    return TokenCursor(CODEC.detokenizer(PROMPT, special=True), as_ids=ids)


def test_completions() -> None:
    assert completion_logprobs(TOKENS, SCORES, cursor()) == {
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


def test_incremental_formatting_matches_one_call() -> None:
    unstreamed, going = completion_logprobs(TOKENS, SCORES, cursor()), cursor()
    parts = [completion_logprobs([token], [entry], going) for token, entry in zip(TOKENS, SCORES, strict=True)]
    assert {name: [part[name][0] for part in parts] for name in unstreamed} == unstreamed


@pytest.mark.parametrize("data", [b"he \x80\xff he", b"\x80", b"\xc3 he", b"\xf0\x9f!\x9f", "é\ufffd!".encode()])
def test_text_offsets_count_replacement_characters(data: bytes) -> None:
    """As in vLLM, a byte that is not valid UTF-8 is an empty token. The text has U+FFFD in its place."""
    data += b"!?"
    symbols = {value: symbol for symbol, value in BYTE_SYMBOLS.items()}
    tokens = [token for byte in data if (token := TOKENIZER.token_to_id(symbols[byte])) is not None]
    result = completion_logprobs(tokens, [TokenLogprobs(-1.0, 1, (), ())] * len(tokens), cursor())
    assert result["text_offset"][-1] == data.decode(errors="replace").index("?")
    assert "".join(result["tokens"]) == data.decode(errors="ignore")


def test_tokens_as_ids() -> None:
    result = completion_logprobs(TOKENS, SCORES, cursor(ids=True))
    assert result["tokens"] == [f"token_id:{token}" for token in TOKENS]
    assert result["text_offset"] == completion_logprobs(TOKENS, SCORES, cursor())["text_offset"]
    assert result["top_logprobs"][3] == {f"token_id:{THIRD}": -3, f"token_id:{OTHER}": -1, f"token_id:{SECOND}": -2}
    assert completion_logprobs(TOKENS, SCORES, TokenCursor(None))["tokens"] == result["tokens"]


def test_chat_token_bytes_encode_the_token_text() -> None:
    content = chat_logprobs(TOKENS, SCORES, cursor())["content"]
    assert b"".join(bytes(entry["bytes"]) for entry in content).decode() == "he 🎉!"
    assert [(top["token"], bytes(top["bytes"]).decode()) for top in content[4]["top_logprobs"]] == [
        (" 🎊", " 🎊"), (" 🎉", " 🎉")
    ]  # fmt: skip


def test_prompt_tokens_are_decoded_in_context() -> None:
    result = prompt_logprobs(TOKENS, SCORES[1:], TokenCursor(CODEC.detokenizer(special=True)))
    texts = [entry and entry[str(token)]["decoded_token"] for token, entry in zip(TOKENS, result, strict=True)]
    assert texts == [None, "", "", "", " 🎉", "!"]


def test_prompt_token_precedes_the_top_tokens() -> None:
    result = prompt_logprobs(TOKENS[:3], SCORES[:2], TokenCursor(CODEC.detokenizer(special=True)))
    assert [list(entry) for entry in result if entry] == [
        [str(BEGIN), str(HE), str(MARK)],
        [str(SECOND), str(HE), str(MARK)],
    ]
    likely = prompt_logprobs((HE, MARK), SCORES[:1], TokenCursor(CODEC.detokenizer(special=True)))[1]
    assert likely is not None
    assert list(likely.items()) == [
        (str(MARK), {"logprob": -2.0, "rank": 2, "decoded_token": "!"}),
        (str(HE), {"logprob": -1.0, "rank": 1, "decoded_token": "he"}),
    ]
