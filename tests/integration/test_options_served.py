"""Sampling options sent through the SDK and the HTTP API give the same output as decoding the model directly."""

from collections.abc import AsyncIterator, Sequence
from typing import Any

import httpx
import pytest
import pytest_asyncio
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.fake.engine import FakeEngine
from paceline.engine.sampling.sampler import Row, sample
from paceline_client import AsyncClient, InvalidRequestError, Speculation

from bench.lib.small_cluster import small_cluster
from tests.integration.generation_kit import CODEC
from tests.integration.test_options import EOS, OPTIONS, PROMPT, TARGET
from tests.unit.engine.sampling.logits_processors_reference import shaped_slowly

NAME = f"fake:seed={TARGET.seed},order={TARGET.order},spread={TARGET.spread},eos={TARGET.eos}"
SEED = 11
Clients = tuple[httpx.AsyncClient, AsyncClient]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[Clients]:
    async with small_cluster(NAME, f"{NAME},quality=0.85") as clients:
        yield clients


pytestmark = pytest.mark.asyncio(loop_scope="module")


def reference_output(options: dict[str, Any], choice: int = 0) -> list[int]:
    """Decode the model directly, without a cluster or speculation."""
    params = SamplingParams(**({"max_tokens": 30, "seed": SEED, "temperature": 0.8} | options))
    engine, output = FakeEngine(TARGET, sleep=None), list[int]()
    while len(output) < params.max_tokens and not (output and output[-1] in {EOS, *params.stop_token_ids}):
        logits = engine.next_logits([*PROMPT, *output])
        processed = torch.from_numpy(shaped_slowly(logits.tolist(), params, PROMPT, output, eos=EOS))
        output.append(int(sample(processed[None], [Row(params, len(output), choice)])[0]))
    return output


def decode(tokens: Sequence[int]) -> str:
    return CODEC.decode([token for token in tokens if token != EOS])


def reference_logprobs(tokens: Sequence[int], position: int, count: int) -> tuple[float, list[int]]:
    """Return the logprob of the token at ``position``, and the ``count`` likeliest tokens there."""
    logprobs = torch.log_softmax(FakeEngine(TARGET, sleep=None).next_logits(list(tokens[:position])).double(), 0)
    order = sorted(range(len(logprobs)), key=lambda token: (-float(logprobs[token]), token))
    return float(logprobs[tokens[position]]), order[:count]


@pytest.mark.parametrize("name", OPTIONS)
async def test_sdk_options_match_the_reference(cluster: Clients, name: str) -> None:
    _, client = cluster
    options = dict(OPTIONS[name])
    arguments = {**options, "logit_bias": dict(options["logit_bias"])} if "logit_bias" in options else options
    speculation = Speculation("fixed", 4)
    response = await client.generate(
        PROMPT, seed=SEED, temperature=0.8, max_tokens=30, speculation=speculation, choice=3, **arguments
    )
    assert list(response.token_ids) == reference_output(options, choice=3)
    # A two-token output can end before the draft worker has opened its session.
    assert response.speculation.accepted_tokens > 0 or len(response.token_ids) <= 2


async def test_sdk_logprobs_match_the_reference(cluster: Clients) -> None:
    _, client = cluster
    response = await client.generate(PROMPT, seed=SEED, temperature=0.8, max_tokens=12, logprobs=2, prompt_logprobs=1)
    tokens = (*PROMPT, *response.token_ids)
    assert len(response.prompt_logprobs) == len(PROMPT) - 1
    for position in range(1, len(tokens)):
        output = position >= len(PROMPT)
        reported = (
            response.tokens[position - len(PROMPT)].logprobs if output else response.prompt_logprobs[position - 1]
        )
        assert reported is not None
        expected, top = reference_logprobs(tokens, position, 2 if output else 1)
        assert reported.logprob == pytest.approx(expected, abs=1e-5)
        assert list(reported.top_ids) == top


async def completion(http: httpx.AsyncClient, **body: Any) -> dict[str, Any]:
    defaults = {"prompt": list(PROMPT), "seed": SEED, "temperature": 0.8, "max_tokens": 30}
    response = await http.post("/v1/completions", json=defaults | body)
    assert response.status_code == 200, response.text
    parsed: dict[str, Any] = response.json()
    return parsed


async def test_http_options_match_the_reference(cluster: Clients) -> None:
    http, _ = cluster
    penalties = {"repetition_penalty": 1.2, "presence_penalty": 0.4, "frequency_penalty": 0.2, "min_tokens": 15}
    response = await completion(http, **penalties, logit_bias={str(ord("z")): 2.5})
    assert response["choices"][0]["text"] == decode(reference_output(penalties | {"logit_bias": ((ord("z"), 2.5),)}))


async def test_prompt_text_does_not_leak_into_the_output_or_match_stop_strings(cluster: Clients) -> None:
    http, _ = cluster
    forced = {"logit_bias": {str(ord("a")): 100}, "max_tokens": 3, "temperature": 0}
    for prompt in ("x \ufffd\ufffd\ufffd", list("xé".encode())[:-1]):
        response = await completion(http, **forced, prompt=prompt, stop=["x", "\ufffd"])
        assert response["choices"][0]["text"] == "aaa"


async def test_http_bad_words_are_tokenized(cluster: Clients) -> None:
    """The fake tokenizer has one token per byte, so a word is banned as its bytes, with and without a leading space."""
    http, _ = cluster
    unconstrained = decode(reference_output({}))
    word = unconstrained[2:4]
    assert " " not in word
    response = await completion(http, bad_words=[word])
    expected = reference_output({"bad_words": (tuple(word.encode()), tuple(b" " + word.encode()))})
    assert response["choices"][0]["text"] == decode(expected)
    assert word in unconstrained
    assert word not in response["choices"][0]["text"]


async def test_choices_share_a_seed_and_differ(cluster: Clients) -> None:
    http, _ = cluster
    response = await completion(http, n=4)
    texts = [choice["text"] for choice in response["choices"]]
    outputs = [reference_output({}, choice=choice) for choice in range(4)]
    assert texts == [decode(output) for output in outputs]
    assert len(set(texts)) == 4
    assert response["usage"]["completion_tokens"] == sum(map(len, outputs))
    assert response["usage"]["prompt_tokens"] == len(PROMPT)


async def test_http_logprobs_include_token_texts(cluster: Clients) -> None:
    http, _ = cluster
    response = await completion(http, logprobs=1, prompt_logprobs=0)
    output = reference_output({})
    logprobs = response["choices"][0]["logprobs"]
    detokenizer = CODEC.detokenizer(PROMPT, special=True)
    names = [detokenizer.read(token) for token in output]  # each is a byte, and the text is ASCII
    assert logprobs["tokens"] == names
    assert "".join(names).startswith(response["choices"][0]["text"])
    tokens = [*PROMPT, *output]
    assert logprobs["token_logprobs"] == pytest.approx(
        [reference_logprobs(tokens, position, 0)[0] for position in range(len(PROMPT), len(tokens))], abs=1e-5
    )
    prompt = response["choices"][0]["prompt_logprobs"]
    assert prompt[0] is None
    assert [next(iter(entry)) for entry in prompt[1:]] == [str(token) for token in PROMPT[1:]]
    reported = [entry[str(token)] for entry, token in zip(prompt[1:], PROMPT[1:], strict=True)]
    assert [entry["decoded_token"] for entry in reported] == [chr(token) for token in PROMPT[1:]]
    expected = [max(reference_logprobs(PROMPT, position, 0)[0], -9999.0) for position in range(1, len(PROMPT))]
    assert [entry["logprob"] for entry in reported] == pytest.approx(expected, abs=1e-5)


async def test_lm_eval_loglikelihood_requests(cluster: Clients) -> None:
    """lm-eval echoes the prompt, ignores the one generated token, and sums the prompt's logprobs."""
    http, _ = cluster
    prompts = [list(b"a text"), list(b"another text")]
    for limit in ({"max_tokens": 0}, {"max_tokens": 1}):
        response = await completion(http, prompt=prompts, echo=True, logprobs=1, temperature=0, **limit)
        for prompt, choice in zip(prompts, response["choices"], strict=True):
            reported, length = choice["logprobs"], len(prompt)
            assert len(reported["tokens"]) == length + limit["max_tokens"]
            assert reported["token_logprobs"][0] is None
            expected = [reference_logprobs(prompt, position, 1) for position in range(1, length)]
            assert reported["token_logprobs"][1:length] == pytest.approx(
                [max(p, -9999.0) for p, _ in expected], abs=1e-5
            )
            is_greedy = [
                max(top.values()) == logprob
                for top, logprob in zip(reported["top_logprobs"], reported["token_logprobs"], strict=True)
                if top
            ]
            assert is_greedy[: length - 1] == [
                prompt[position] == top for position, (_, [top]) in enumerate(expected, start=1)
            ]


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"logit_bias": {TARGET.vocab_size: 1.0}}, "logit_bias"),
        ({"bad_words": [[TARGET.vocab_size]]}, "bad_words"),
        ({"min_tokens": 17, "max_tokens": 16}, "min_tokens"),
        ({"prompt": [97] * 20_000, "prompt_logprobs": 20}, "prompt_logprobs"),
    ],
)
async def test_invalid_options_are_rejected_with_the_field_name(
    cluster: Clients, options: dict[str, Any], field: str
) -> None:
    _, client = cluster
    prompt = options.pop("prompt", PROMPT)
    with pytest.raises(InvalidRequestError, match=f"^{field}: expected "):
        await client.generate(prompt, **options)


async def test_options_that_allow_no_token_fail_the_request(cluster: Clients) -> None:
    """Every token but one is banned, and that one may not repeat."""
    _, client = cluster
    x = ord("x")
    others = [token for token in range(TARGET.vocab_size) if token != x]
    words = [*([token] for token in others[64:]), [x, x]]
    with pytest.raises(InvalidRequestError, match=r"sampling: the options allow no further token after 1 tokens"):
        await client.generate(PROMPT, bad_words=words, stop_token_ids=others[:64], min_tokens=9, max_tokens=9)
