"""`paceline serve` gives the results of llama.cpp and of transformers, for models with real weights.

Engines round differently, so greedy texts part at the first near-tie. Each reference therefore scores Paceline's own
text, and the distributions are compared at every position.
"""

import statistics
import subprocess
from dataclasses import dataclass
from pydoc_data.topics import topics

import httpx
import pytest
import torch
import transformers
from paceline.engine.loader import resolver

from bench.lib.checkout import paceline_up
from bench.lib.machine import ROOT
from bench.lib.real_models import OLMO_2_1B, gemma_3_270m
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.programs import LLAMA_CPP, QUANTISER
from bench.native_peers.llama_cpp.server import llama_server
from tests.support.waiting import PATIENCE_S

pytestmark = [pytest.mark.real_models, pytest.mark.e2e]

GEMMA = "Gemma 3 270M"
PROMPTS = (
    "The capital of Germany is Berlin. The capital of France is",
    "def fibonacci(n):\n    if n < 2:\n",
    "Grüße aus Köln! 東京 hat 13960000 Einwohner, und",
    topics["execmodel"][:3600],  # longer than Gemma's window of 512 tokens
)
NUM_TOKENS = 24
TOP_TOKENS = 5
# Of log probabilities. Gemma's file is quantised, so Paceline also rounds its activations to 8 bits.
MAX_MEAN_ERROR = {GEMMA: 0.15, OLMO_2_1B: 0.06}
NEAR_TIE = 0.5


@dataclass
class Answer:
    text: str
    prompt: list[int]
    tokens: list[int]
    top_logprobs: list[dict[int, float]]  # for each token


@dataclass
class Served:
    plain: list[Answer]
    drafted: list[Answer]
    chat: httpx.Response


def complete(http, prompt, **options):
    body = {"prompt": prompt, "max_tokens": NUM_TOKENS, "temperature": 0, "logprobs": TOP_TOKENS}
    body |= {"return_token_ids": True, "return_tokens_as_token_ids": True}
    response = http.post("/v1/completions", json=body | options)
    assert response.is_success, response.text
    (choice,) = response.json()["choices"]
    top_logprobs = [
        {int(name.removeprefix("token_id:")): value for name, value in top.items()}
        for top in choice["logprobs"]["top_logprobs"]
    ]
    return Answer(choice["text"], choice["prompt_token_ids"], choice["token_ids"], top_logprobs)


@pytest.fixture(scope="module", params=[GEMMA, OLMO_2_1B])
def model(request):
    return request.param


@pytest.fixture(scope="module")
def served(model):
    """The cluster stops before a reference starts."""
    options = [str(gemma_3_270m()) if model == GEMMA else model, "--draft-model=none", "--cache=none"]
    with (
        paceline_up(ROOT, options, subcommand="serve") as cluster,
        httpx.Client(base_url=cluster.addresses["http"], timeout=PATIENCE_S, trust_env=False) as http,
    ):
        name = http.get("/v1/models").json()["data"][0]["id"]
        plain = [complete(http, prompt, model=name, speculation={"mode": "off"}) for prompt in PROMPTS]
        drafted = [complete(http, prompt, model=name) for prompt in PROMPTS]  # from the first answers
        messages = [{"role": "user", "content": "What is the capital of France? Answer in one word."}]
        chat = {"model": name, "messages": messages, "temperature": 0, "max_tokens": NUM_TOKENS}
        return Served(plain, drafted, http.post("/v1/chat/completions", json=chat))


def assert_agrees(model, answers, references, request):
    """``references`` has the log probabilities, by token, at each position of each answer."""
    errors = []
    shortfalls = []  # of our token, against the reference's choice
    for answer, reference in zip(answers, references, strict=True):
        positions = list(zip(answer.tokens, answer.top_logprobs, reference, strict=True))
        errors.append(statistics.mean(abs(ours[one] - theirs[one]) for _, ours, theirs in positions for one in ours))
        shortfalls += [max(theirs.values()) - theirs[token] for token, _, theirs in positions]
    summary = f"same token at {shortfalls.count(0)} of {len(shortfalls)} positions, mean error up to {max(errors):.3f}"
    request.node.user_properties.append((request.node.name, summary))
    assert max(errors) <= MAX_MEAN_ERROR[model]
    assert max(shortfalls) <= NEAR_TIE


def test_it_answers_correctly(model, served):
    assert served.plain[0].text.startswith(" Paris")
    assert len(served.plain[-1].prompt) > 700
    if model == GEMMA:
        assert served.chat.status_code == 400
        assert "no chat template" in served.chat.text
    else:
        (choice,) = served.chat.json()["choices"]
        assert "Paris" in choice["message"]["content"]
        assert choice["finish_reason"] == "stop"


def test_default_speculation_changes_no_token(served):
    assert [answer.tokens for answer in served.drafted] == [answer.tokens for answer in served.plain]


@torch.inference_mode()
def test_it_agrees_with_transformers(model, served, request):
    load = transformers.AutoModelForCausalLM.from_pretrained
    if model == GEMMA:  # with transformers' own reader
        file = gemma_3_270m()
        expand = transformers.GgufConfig(dequantize=True)
        reference = load(file.parent, gguf_file=file.name, dtype=torch.float32, quantization_config=expand)
    else:
        reference = load(resolver.fetch(model), dtype=torch.float32)

    def score(answer):
        tokens = torch.tensor([answer.prompt + answer.tokens[:-1]])
        top = reference(tokens, logits_to_keep=len(answer.tokens)).logits[0].log_softmax(1).topk(10 * TOP_TOKENS)
        return [dict(zip(*row, strict=True)) for row in zip(top.indices.tolist(), top.values.tolist(), strict=True)]

    assert_agrees(model, served.plain, map(score, served.plain), request)


@pytest.fixture
def unquantised_file(model, tmp_path):
    """With a quantised file, llama.cpp would add its own rounding of activations to the error that is measured."""
    if model != GEMMA:
        return converted(model, "F16")
    file = str(tmp_path / "gemma.gguf")
    subprocess.run([LLAMA_CPP.program(QUANTISER), "--allow-requantize", gemma_3_270m(), file, "F32"], check=True)
    return file


async def test_it_agrees_with_llama_cpp(model, served, unquantised_file, request):
    references = []
    async with llama_server(unquantised_file, "--swa-full", threads=1, context_tokens=2048) as server:
        for text, answer in zip(PROMPTS, served.plain, strict=True):
            assert await server.tokenize(text) == answer.prompt
            prefixes = [answer.prompt + answer.tokens[:length] for length in range(len(answer.tokens))]
            references.append([await server.top_logprobs(one, 10 * TOP_TOKENS, cached=True) for one in prefixes])
    assert_agrees(model, served.plain, references, request)
