"""Far beyond its window of 512 tokens, Gemma 3 270M gives the tokens of 0.4.0, which kept every key and value."""

import asyncio
from pydoc_data.topics import topics
from typing import NamedTuple

import httpx
import pytest
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from prometheus_client.parser import text_string_to_metric_families

from bench.lib.arguments import LONG_DRAFT_DEADLINE
from bench.lib.chat_stream import stream_chat
from bench.lib.checkout import RELEASE_0_4, paceline_up, release_checkout
from bench.lib.real_models import gemma_3_270m
from tests.support.waiting import until

pytestmark = [pytest.mark.real_models, pytest.mark.timeout(1800)]

DOCUMENT = topics["specialnames"][:16_000]  # about 3,500 tokens
REQUESTS = {  # prompts, and the lengths of their answers
    "long": (DOCUMENT, 600),
    "edited": (DOCUMENT[:7000] + "\nIn short,", 50),
    "sea": ("The sea", 900),
    "city": ("The city", 900),
}
SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.9, "seed": 1, "ignore_eos": True}
ONE_WINDOW = ("verifier.engine.kv_tokens=8192", "verifier.engine.kv_max_bytes=1")
WRITE_THROUGH = "verifier.cache.write=through"
PLAIN = {"mode": "off"}


class Answer(NamedTuple):
    tokens: list[int]
    cached_share: float


async def ask(url, name, speculation=PLAIN, tokens=None):
    prompt, max_tokens = REQUESTS[name]
    body = {"model": "gemma", "prompt": prompt, "max_tokens": max_tokens, "speculation": speculation, **SAMPLING}
    tokens = [] if tokens is None else tokens
    async with httpx.AsyncClient(base_url=url, timeout=600, trust_env=False) as http:
        async for chunk in stream_chat(http, body | {"return_token_ids": True}, "/v1/completions"):
            tokens += [token for choice in chunk["choices"] for token in choice.get("token_ids") or ()]
    assert len(tokens) == max_tokens
    return Answer(tokens, chunk["usage"]["prompt_tokens_details"]["cached_tokens"] / chunk["usage"]["prompt_tokens"])


@pytest.fixture(scope="module")
def released_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("released") / "prefixes"


@pytest.fixture(scope="module")
def released(released_folder):
    options = [f"--model={gemma_3_270m()}", "--draft-model=none", "--served-model-name=gemma"]
    options += [f"--set=cache.folder={released_folder}", f"--set={WRITE_THROUGH}"]
    with paceline_up(release_checkout(RELEASE_0_4), options) as cluster:
        return {name: asyncio.run(ask(cluster.addresses["http"], name)).tokens for name in REQUESTS}


def serving(*settings, **fields):
    settings = ("verifier.admin_port=0", *settings)
    return LocalCluster(
        ClusterSpec(model=str(gemma_3_270m()), served_model_names=("gemma",), settings=settings, **fields)
    )


def metric(url, name, **labels):
    families = text_string_to_metric_families(httpx.get(f"{url}/metrics", trust_env=False).text)
    samples = [sample for family in families for sample in family.samples if sample.name == f"paceline_{name}"]
    return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


async def until_counted(cluster, verifier, name, **labels):
    await until(lambda: metric(f"http://{cluster.processes[verifier].admin}", name, **labels) > 0, f"{name} {labels}")


async def test_with_drafts(released):
    async with serving(LONG_DRAFT_DEADLINE, draft_model=str(gemma_3_270m()), draft_weights="int4") as cluster:
        answer = await ask(cluster.http_url, "long", {"mode": "fixed", "drafter": "model", "max_draft_tokens": 5})
        assert answer.tokens == released["long"]
        await until(lambda: metric(cluster.http_url, "draft_tokens_total", fate="accepted") > 100, "accepted drafts")
        assert metric(cluster.http_url, "draft_tokens_total", fate="rejected") > 0


async def test_with_preemption_and_the_memory_tier(released):
    async with serving(*ONE_WINDOW) as cluster:
        answers = await asyncio.gather(*(ask(cluster.http_url, name) for name in ("sea", "city")))
        assert [answer.tokens for answer in answers] == [released["sea"], released["city"]]
        await until_counted(cluster, "verifier-0", "preemptions_total")
        assert (await ask(cluster.http_url, "long")).tokens == released["long"]
        assert await ask(cluster.http_url, "edited") == (released["edited"], pytest.approx(1, abs=0.02))
        await until_counted(cluster, "verifier-0", "cache_records_total", tier="memory", event="hits")


async def test_from_the_folder_after_a_restart(released, tmp_path):
    for cached_share in (0, pytest.approx(1, abs=0.02)):
        async with serving(f"cache.folder={tmp_path}/prefixes", "cache.redis=''", cache="own") as cluster:
            assert await ask(cluster.http_url, "long") == (released["long"], cached_share)


async def test_from_the_folder_that_the_release_wrote(released, released_folder):
    async with serving(f"cache.folder={released_folder}", cache="own") as cluster:
        for name in ("long", "edited"):
            assert await ask(cluster.http_url, name) == (released[name], pytest.approx(1, abs=0.06))


async def test_from_redis_after_the_verifier_is_killed(released):
    async with serving("cache.folder=''", WRITE_THROUGH, cache="own", verifiers=2) as cluster:
        tokens = []
        answer = asyncio.create_task(ask(cluster.http_url, "long", tokens=tokens))
        await until(lambda: len(tokens) > 100 or answer.done(), "the answer to begin")
        idle, busy = sorted(
            ("verifier-0", "verifier-1"),
            key=lambda name: metric(f"http://{cluster.processes[name].admin}", "kv_tokens", state="held"),
        )
        await cluster.kill(busy)
        assert (await answer).tokens == released["long"]
        await until_counted(cluster, idle, "cache_records_total", tier="redis", event="read")
