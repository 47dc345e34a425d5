"""SmolLM2-135M through a real router, a draft worker and two vLLM verifiers gives transformers' float32 tokens."""

import asyncio
import json
import random
from collections import Counter
from functools import cache

import httpx
import pytest
import torch
import transformers
from paceline.common.types.params import SamplingParams
from paceline.engine.loader import resolver
from paceline.engine.sampling.sampler import Row, sample
from paceline.local.cluster import ClusterSpec
from paceline.telemetry import names
from paceline_client import AsyncClient, InvalidRequestError, Speculation

from bench.lib.otlp_collector import ThreadedCollector
from tests.e2e.hosting import KILLABLE, PATIENT, hosted_cluster, logs_on_failure
from tests.e2e.programs import paceline
from tests.e2e.responses import only_request_placement
from tests.e2e.test_metrics import scrape, sum_samples
from tests.support.waiting import PATIENCE_S, until
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.kit import K, reference_tokens

DRAFT_LAYERS = 28  # of 30, so that some drafts are accepted and some are not
BLOCK_SIZE = 32
NUM_BLOCKS = 14  # vLLM keeps one for itself
GREEDY = {"temperature": 0.0}
SEEDED = {"temperature": 0.9, "top_p": 0.95, "seed": 11}
QUESTIONS = ("Why is the sky blue?", "Write a Python function that returns the mean of a list.", "Name five rivers.")


@pytest.fixture(scope="module")
def spans():
    with ThreadedCollector() as collector:
        yield collector


@pytest.fixture(scope="module")
def audit_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("audit")


@pytest.fixture(scope="module")
def hosted(spans, audit_folder):
    args = [*CPU_ARGS, "--max-model-len=384", f"--block-size={BLOCK_SIZE}", f"--num-gpu-blocks-override={NUM_BLOCKS}"]
    settings = (
        *PATIENT,
        *(f"{service}.telemetry.otlp_endpoint={spans.endpoint}" for service in ("router", "verifier")),
        "router.telemetry.level=step",
        f"router.audit.folder={audit_folder}",
        "router.generation_config=false",
        "router.draft_ahead=always",
        "verifier.admin_port=0",
        f"verifier.engine.vllm.num_speculative_tokens={K}",
        f"draft.hidden.wait_ms={1e3 * PATIENCE_S}",
    )
    spec = ClusterSpec(
        verifiers=2,
        engine="vllm",
        engine_args=tuple(args),
        draft_model=f"demo@layers={DRAFT_LAYERS}",
        dtype="float32",
        restart=KILLABLE,
        settings=settings,
    )
    with hosted_cluster(spec) as cluster:
        yield cluster


@pytest.fixture
async def client(hosted):
    await hosted.until_healthy()
    await hosted.until_idle()
    async with logs_on_failure(hosted.log_tails), AsyncClient(hosted.address) as client:
        yield client


@cache
def reference_model(**overrides):
    return transformers.AutoModelForCausalLM.from_pretrained(resolver.fetch("demo"), dtype=torch.float32, **overrides)


@cache
def chat_prompt(question):
    tokenizer = transformers.AutoTokenizer.from_pretrained(resolver.fetch("demo"))
    messages = [{"role": "user", "content": question}]
    return tokenizer.encode(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True))


async def stream(client, prompt, sampling, speculation, *, num_tokens=16, fault=None, **options):
    """Return the chunks, after checking their tokens. ``fault`` is awaited after the second chunk."""
    chunks = []
    options |= {"max_tokens": num_tokens, "ignore_eos": True, "speculation": speculation}
    async with client.stream(prompt, **sampling, **options) as response:
        async for chunk in response:
            chunks.append(chunk)
            if fault is not None and len(chunks) == 2:
                await fault()
    params = SamplingParams(**sampling, max_tokens=num_tokens, ignore_eos=True)
    assert token_ids(chunks) == await asyncio.to_thread(reference_tokens, reference_model(), prompt, params)
    return chunks


def token_ids(chunks):
    return [token.id for chunk in chunks for token in chunk.tokens]


@torch.inference_mode()
def assert_acceptance_as_predicted(chunks, prompt, sampling):
    """A draft is accepted while the draft model, run by transformers on the true tokens, samples the true token."""
    tokens = token_ids(chunks)
    drafter = reference_model(num_hidden_layers=DRAFT_LAYERS)
    logits = drafter(torch.tensor([[*prompt, *tokens[:-1]]])).logits[0, len(prompt) - 1 :]
    drafts = sample(logits, [Row(SamplingParams(**sampling), position) for position in range(len(tokens))]).tolist()
    for chunk in chunks:
        misses = (i for i in range(chunk.verified) if drafts[chunk.index + i] != tokens[chunk.index + i])
        assert chunk.accepted == next(misses, chunk.verified), chunk


def drafting(k, drafter="model"):
    return Speculation("fixed", k, drafter)


async def verifier_metrics_by_name(hosted):
    workers = {name: info for name, info in hosted.cluster.processes.items() if name.startswith("verifier")}
    return {name: sum_samples(await scrape(info.admin)) for name, info in workers.items()}


async def verifier_metrics(hosted):
    return sum((await verifier_metrics_by_name(hosted)).values(), Counter())


async def test_concurrent_requests_accept_the_predicted_drafts(client):
    cases = [(chat_prompt(q), s, k) for q, k in zip(QUESTIONS, (1, 2, K), strict=True) for s in (GREEDY, SEEDED)]
    responses = await asyncio.gather(*(stream(client, prompt, s, drafting(k)) for prompt, s, k in cases))
    for chunks, (prompt, sampling, k) in zip(responses, cases, strict=True):
        assert_acceptance_as_predicted(chunks, prompt, sampling)
        assert max(chunk.verified for chunk in chunks) == k
    chunks = [chunk for response in responses for chunk in response]
    assert 10 < sum(chunk.accepted for chunk in chunks) < sum(chunk.verified for chunk in chunks)


async def test_drafting_ahead_and_confidence_scheduling_change_no_token(hosted, client):
    before = (await hosted.status())["stats"]["rounds"]
    for speculation in (drafting(2), Speculation("auto", drafter="model")):
        chunks = await stream(client, chat_prompt(QUESTIONS[1]), GREEDY, speculation, num_tokens=32)
        assert any(chunk.verified for chunk in chunks)
    assert (await hosted.status())["stats"]["rounds"]["ahead_hits"] > before["ahead_hits"]


async def test_the_shipped_dspark_drafter_works_from_vllms_hidden_states_also_after_a_cached_prefix(client):
    prompt = chat_prompt("Write a Python function that checks whether a number is prime, and explain it.")
    for _ in range(2):
        chunks = await stream(client, prompt, GREEDY, drafting(K, "dspark"))
        assert {chunk.drafter for chunk in chunks if chunk.verified} == {"dspark"}
        assert sum(chunk.accepted for chunk in chunks) >= 4


async def test_preemption_changes_no_token(hosted, client):
    # Two prompts fit on a verifier, until both need another block.
    prompts = [random.Random(seed).choices(range(300, 3000), k=6 * BLOCK_SIZE - 3) for seed in range(4)]
    before = await verifier_metrics(hosted)
    responses = await asyncio.gather(
        *(stream(client, prompt, SEEDED, drafting(K), num_tokens=12) for prompt in prompts)
    )
    for chunks, prompt in zip(responses, prompts, strict=True):
        assert_acceptance_as_predicted(chunks, prompt, SEEDED)
    metric = "paceline_preemptions_total"
    assert (await verifier_metrics(hosted))[metric] > before[metric]


async def test_a_tool_call_follows_its_schema_and_an_unsupported_option_is_refused_by_name(hosted, client):
    schema = {"type": "object", "properties": {"on": {"type": "boolean"}}, "required": ["on"]}
    body = {
        "messages": [{"role": "user", "content": "Turn the light on."}],
        "tools": [{"type": "function", "function": {"name": "light", "parameters": schema, "strict": True}}],
        "tool_choice": "required",
        "parallel_tool_calls": False,
        "temperature": 0,
        "max_tokens": 48,
    }
    async with httpx.AsyncClient(timeout=PATIENCE_S) as http:
        response = await http.post(f"{hosted.http}/v1/chat/completions", json=body)
    assert response.status_code == 200, response.text
    [call] = response.json()["choices"][0]["message"]["tool_calls"]
    assert call["function"]["name"] == "light"
    assert isinstance(json.loads(call["function"]["arguments"])["on"], bool)
    with pytest.raises(InvalidRequestError, match="verification_mode"):
        await client.generate("Hello", temperature=1.0, verification_mode="rejection")


async def test_traces_the_audit_log_and_metrics_cover_a_request(hosted, client, spans, audit_folder):
    trace_id = "1af7651916cd43dd8448eb211c80319c"
    before = await verifier_metrics(hosted)
    options = {"traceparent": f"00-{trace_id}-b7ad6b7169203331-01", "request_id": "traced"}
    chunks = await stream(client, chat_prompt(QUESTIONS[0]), GREEDY, drafting(K), num_tokens=8, **options)
    await until(lambda: sum(span.name == names.VERIFY for span in spans.trace(trace_id)) == len(chunks), "verify spans")
    metric = "paceline_step_sessions_total"
    assert (await verifier_metrics(hosted))[metric] - before[metric] == len(chunks)

    async def audited():
        shown = await paceline("audit", "traced", "--folder", str(audit_folder), "--json")
        return shown.code == 0 and all(str(token) in shown.out for token in token_ids(chunks))

    await until(audited, "the request's tokens in the audit log")


async def test_a_cancelled_request_frees_its_kv_cache(hosted, client):
    async with client.stream(chat_prompt(QUESTIONS[1]), max_tokens=300, ignore_eos=True) as response:
        await anext(aiter(response))
        assert (await verifier_metrics(hosted))["paceline_kv_tokens held"] > 0

    async def freed():
        return (await verifier_metrics(hosted))["paceline_kv_tokens held"] == 0

    await until(freed, "the KV cache to be freed")


async def test_killing_the_draft_worker_changes_no_token(hosted, client):
    prompt = chat_prompt(QUESTIONS[2])
    chunks = await stream(client, prompt, SEEDED, drafting(2), fault=lambda: kill(hosted, "draft"))
    assert_acceptance_as_predicted(chunks, prompt, SEEDED)
    assert any(not chunk.drafted for chunk in chunks[2:-1])


@pytest.mark.parametrize("how", ["kill", "drain"])
async def test_losing_the_verifier_in_mid_answer_changes_no_token(hosted, client, how):
    prompt = chat_prompt(QUESTIONS[1])
    lost = []

    async def fault():
        lost.append((await only_request_placement(hosted)).verifier)
        await (hosted.kill if how == "kill" else hosted.drain)(lost[0])

    before = await verifier_metrics_by_name(hosted)
    chunks = await stream(client, prompt, SEEDED, drafting(2), num_tokens=32, fault=fault)
    assert_acceptance_as_predicted(chunks, prompt, SEEDED)
    [survivor] = before.keys() - lost
    metric = "paceline_step_sessions_total"
    assert sum_samples(await scrape(hosted.cluster.processes[survivor].admin))[metric] > before[survivor][metric] + 2
    if how == "drain":  # a drained verifier never serves again, so have it replaced
        await hosted.kill(lost[0])


async def kill(hosted, side):
    await hosted.kill(getattr(await only_request_placement(hosted), side))
