"""Arbitrarily long texts are refused by length, or tokenised in helper processes off the event loop."""

import asyncio
import json
import os
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Sequence
from typing import Any

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest, Overloaded, Unavailable, Unsupported
from paceline.common.types.requests import MessageBody, Toolbox, ToolCall, ToolResult
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.text.codec import TextCodec
from paceline.text.encoding import EncodedTexts, RequestTexts, encode
from paceline.text.pool import INLINE_CHARACTERS, MAX_JOBS, TextPool, _Process
from paceline.text.token_length import characters_per_token
from paceline.text.tokenizer_config import TEMPLATE_FILE
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers

from tests.support.waiting import bounded, until

CODEC = TextCodec(fake_tokenizer_files())
LONG = "word " * INLINE_CHARACTERS
MAX_TOKENS = 10 * len(LONG)
LONG_LOOP = b"{% for i in range(99999) %}{% for j in range(99999) %}{% endfor %}{% endfor %}"
SLOW_TEMPLATE = b"{% if messages[0].content | length > 4096 %}" + LONG_LOOP + b"{% endif %}{{ messages[0].content }}"
SLOW_CODEC = TextCodec(fake_tokenizer_files() | {TEMPLATE_FILE: SLOW_TEMPLATE})
LONG_CHAT = RequestTexts(messages=(("user", LONG),))


@pytest.fixture
async def pool() -> AsyncIterator[TextPool]:
    pool = TextPool()
    yield pool
    pool.close()


def workers() -> list[psutil.Process]:
    return [child for child in psutil.Process().children() if "paceline.text.worker" in child.cmdline()]


def a_call_is_pending() -> bool:
    """Whether one of the pool's threads has chosen a process and is talking to it."""
    stacks = map(traceback.walk_stack, sys._current_frames().values())
    return any(frame.f_code is _Process.call.__code__ for stack in stacks for frame, _ in stack)


@pytest.mark.parametrize(
    "texts",
    [
        RequestTexts(prompt=LONG),
        RequestTexts(messages=(("system", "é\n"), ("user", LONG))),
        RequestTexts(messages=(("user", ("a", LONG)),), template_kwargs='{"add": "é"}'),
        RequestTexts(
            messages=(
                ("user", LONG),
                ("assistant", MessageBody("", (ToolCall("c", "f", "{}"),))),
                ("tool", ToolResult(("a", "b"), "c")),
            ),
            tools=Toolbox('[{"type": "function", "function": {"name": "f"}}]', "json"),
        ),
        RequestTexts(words=("a", " a", "😀") * 2000),
        RequestTexts(prompt="<|im_end|>" + LONG, words=(LONG,)),
        RequestTexts(prompt="short", words=("a",)),
    ],
)
async def test_the_pool_gives_the_same_tokens(pool: TextPool, texts: RequestTexts) -> None:
    assert await pool.encode(CODEC, texts, MAX_TOKENS) == encode(CODEC, texts, MAX_TOKENS)
    assert len(workers()) == (texts.characters > INLINE_CHARACTERS)


async def test_the_choices_of_a_request_are_encoded_once(pool: TextPool) -> None:
    texts = RequestTexts(prompt=LONG)
    results = await asyncio.gather(*(pool.encode(CODEC, texts, MAX_TOKENS) for _ in range(500)))
    assert results == [encode(CODEC, texts, MAX_TOKENS)] * 500
    assert len(workers()) == 1


async def test_abandoned_texts_free_their_capacity(pool: TextPool) -> None:
    tasks = [
        asyncio.ensure_future(pool.encode(CODEC, RequestTexts(prompt=f"{LONG}{i}"), MAX_TOKENS))
        for i in range(MAX_JOBS)
    ]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded):
        await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)
    assert (await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)).prompt


async def test_a_tenant_that_fills_the_queue_does_not_hold_up_another(pool: TextPool) -> None:
    chats = [RequestTexts(messages=(("user", f"{LONG}{i}"),)) for i in range(MAX_JOBS)]
    tasks = [asyncio.ensure_future(pool.encode(SLOW_CODEC, chat, MAX_TOKENS, "greedy")) for chat in chats]
    await asyncio.sleep(0)
    assert (await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS, "other")).prompt
    assert not tasks[-1].done()
    pool.close()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_cancelling_one_waiter_does_not_affect_the_others(pool: TextPool) -> None:
    def ask() -> asyncio.Future[EncodedTexts]:
        return asyncio.ensure_future(pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS))

    first, second = ask(), ask()
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).prompt
    assert first.cancelled()
    alone = ask()
    await asyncio.sleep(0)
    alone.cancel()
    assert (await ask()).prompt  # although another request has just abandoned it


async def test_a_template_writes_todays_date() -> None:
    """A rendered chat is cached for the request's other choices, but not until the next day."""
    now = [0.0]
    pool = TextPool(clock=lambda: now[0])
    codec = TextCodec(fake_tokenizer_files() | {TEMPLATE_FILE: b"{{ strftime_now('%H%M%S%f') }}{{ messages }}"})
    chat = RequestTexts(messages=(("user", "hi"),))
    first = await pool.encode(codec, chat, MAX_TOKENS)
    assert await pool.encode(codec, chat, MAX_TOKENS) == first
    now[0] += 1
    assert await pool.encode(codec, chat, MAX_TOKENS) != first
    pool.close()


async def test_failing_to_start_a_process_raises_unavailable(pool: TextPool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    with pytest.raises(Unavailable, match="no process could be started"):
        await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)
    monkeypatch.undo()
    assert (await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)).prompt


async def test_the_pool_raises_the_same_errors(pool: TextPool) -> None:
    files = fake_tokenizer_files()
    refusing = TextCodec(files | {TEMPLATE_FILE: b"{{ raise_exception('no ' + messages[0]['role']) }}"})
    del files[TEMPLATE_FILE]
    chat = RequestTexts(messages=(("user", LONG),))
    for codec, texts, max_tokens in [
        (refusing, chat, MAX_TOKENS),
        (TextCodec(files), chat, MAX_TOKENS),
        (CODEC, chat, 100),
    ]:
        with pytest.raises(InvalidRequest) as here:
            encode(codec, texts, max_tokens)
        with pytest.raises(InvalidRequest) as there:
            await pool.encode(codec, texts, max_tokens)
        assert (str(there.value), there.type) == (str(here.value), here.type)
    assert here.type is InvalidRequest
    assert issubclass(Unsupported, InvalidRequest)


async def test_a_process_that_dies_is_replaced(pool: TextPool) -> None:
    await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)
    [worker] = workers()
    worker.send_signal(signal.SIGSTOP)
    lost = asyncio.ensure_future(pool.encode(CODEC, RequestTexts(prompt=LONG + "!"), MAX_TOKENS))
    await until(a_call_is_pending, "the job to reach the stopped process")
    worker.kill()
    with pytest.raises(Unavailable):
        await bounded(lost)
    assert (await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)).prompt
    [worker] = workers()
    worker.kill()
    # A process exits, as its parent sees it, only when its last thread has.
    await until(lambda: os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))
    assert (await pool.encode(CODEC, RequestTexts(prompt=LONG), MAX_TOKENS)).prompt


async def test_a_slow_text_times_out() -> None:
    pool = TextPool(timeout_s=0.01)
    with pytest.raises(DeadlineExceeded):
        await bounded(pool.encode(SLOW_CODEC, LONG_CHAT, MAX_TOKENS))
    await until(lambda: not workers())
    pool.close()


async def test_closing_fails_pending_work() -> None:
    pool = TextPool()
    job = asyncio.ensure_future(pool.encode(SLOW_CODEC, LONG_CHAT, MAX_TOKENS))
    await until(workers)
    pool.close()
    await bounded(asyncio.wait((job,)))
    assert job.exception()
    await until(lambda: not workers())


@pytest.mark.parametrize(
    ("content", "fits"),
    [
        (json.dumps({"prompt": "1,2," * 100_000}), True),
        (json.dumps([1] * 900), True),
        (json.dumps([1] * 1001), False),
        (json.dumps([[]] * 200), False),
        (json.dumps({"a": {str(i): {} for i in range(200)}}), False),
    ],
)
async def test_json_size_is_measured_by_its_values(pool: TextPool, content: str, fits: bool) -> None:
    assert await pool.json_within_limit(content.encode(), 1000) is fits


@pytest.mark.parametrize("content", ["{", "[" * 100_000, "[" + "[]," * 100_000 + "x", '{"a": 1, "a": 2}', "[NaN]"])
async def test_invalid_json_is_detected_while_it_is_measured(pool: TextPool, content: str) -> None:
    with pytest.raises(InvalidRequest, match="body: it is not valid JSON"):
        await pool.json_within_limit(content.encode(), 1000)


def byte_level(**options: Any) -> Tokenizer:
    """Build a tokenizer of all bytes and one long token."""
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    vocabulary = {symbol: i for i, symbol in enumerate([*alphabet, "ab", "abab"])}
    tokenizer = Tokenizer(models.BPE(vocabulary, [("a", "b"), ("ab", "ab")], **options))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    return tokenizer


NORMALIZERS: dict[str, tuple[Any, int | None]] = {
    "none": (None, 4),
    "NFC": (normalizers.NFC(), 16),
    "NFKC": (normalizers.NFKC(), 16),
    "shorter": (normalizers.Replace("aaa", "b"), 12),
    "longer": (normalizers.Replace(" ", "__"), 4),
    "several": (normalizers.Sequence([normalizers.NFD(), normalizers.Sequence([normalizers.Lowercase()])]), 4),
    "removing": (normalizers.Replace("a", ""), None),
    "runs": (normalizers.Replace(Regex(" +"), " "), None),
    "strip": (normalizers.Sequence([normalizers.NFC(), normalizers.Strip()]), None),
}


@pytest.mark.parametrize("name", NORMALIZERS)
@given(text=st.text(st.sampled_from("ab é\u0301\u0345\u0313\u0300αΩ😀ﬃ") | st.characters(codec="utf-8"), max_size=60))
def test_no_token_stands_for_more_text_than_it_may(name: str, text: str) -> None:
    normalizer, most = NORMALIZERS[name]
    tokenizer = byte_level()
    if normalizer is not None:
        tokenizer.normalizer = normalizer
    assert characters_per_token(tokenizer) == most
    assert most is None or len(text) <= most * len(tokenizer.encode(text).ids)


def test_a_tokenizer_that_drops_text_has_no_length_limit() -> None:
    assert characters_per_token(byte_level()) == 4
    swallowing, long, splitting = byte_level(), byte_level(), byte_level()
    swallowing.add_special_tokens([AddedToken("<end>", rstrip=True)])
    long.add_special_tokens(["<|a long one|>"])
    splitting.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.WhitespaceSplit(), splitting.pre_tokenizer])
    removing = byte_level()
    removing.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Split(" ", "removed"), removing.pre_tokenizer])
    unknown: Sequence[Tokenizer] = [
        Tokenizer(models.WordLevel({"a": 0, "?": 1}, "?")),
        Tokenizer(models.BPE({"a": 0, "?": 1}, [], unk_token="?", fuse_unk=True)),
        Tokenizer(models.BPE({"a": 0}, [])),
        Tokenizer(models.Unigram([("a", 0.0), ("?", 0.0)], 1, False)),
    ]
    assert [characters_per_token(tokenizer) for tokenizer in (swallowing, splitting, removing, *unknown)] == [None] * 7
    assert characters_per_token(long) == len("<|a long one|>")
    assert characters_per_token(Tokenizer(models.BPE({"a": 0, "?": 1}, [], unk_token="?"))) == 1
    assert characters_per_token(Tokenizer.from_str(fake_tokenizer_files()["tokenizer.json"].decode())) == 12


def test_a_text_that_cannot_fit_is_not_encoded() -> None:
    class Deaf(TextCodec):
        def encode(self, text: str, **options: Any) -> list[int]:
            assert len(text) < 2000, "it costs seconds"
            return super().encode(text, **options)

    codec = Deaf(fake_tokenizer_files())
    for texts in (RequestTexts(prompt="a" * 10**6), RequestTexts(messages=(("user", "a" * 10**6),))):
        with pytest.raises(InvalidRequest, match=r"1 to 99 tokens .* got a text of 10000"):
            encode(codec, texts, 100)
    for length in (0, 100, 101, 1200):
        with pytest.raises(InvalidRequest, match=f"got {length}"):
            encode(codec, RequestTexts(prompt="a" * length), 100)
    assert len(encode(codec, RequestTexts(prompt="a" * 99), 100).prompt) == 99
