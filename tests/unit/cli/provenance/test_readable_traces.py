"""Traces at the default level: phases, words beside their models, and the ids that find them."""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from paceline.common.config.common import Telemetry
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.types.facts import DRAINING
from paceline.common.types.messages import Trace
from paceline.common.types.requests import Committed, Resume
from paceline.telemetry import names
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.telemetry.stretch import Stretch
from paceline.telemetry.traced_tokens import Transcriber, read_tokens, stretch_attributes
from paceline.text.codec import TextCodec
from paceline_client import Speculation

from tests.support.scripted_model import Script, frontend, scripted_workers
from tests.support.waiting import FOREVER_S, PATIENCE_S
from tests.unit.cli.provenance.fake_jaeger import fake_jaeger
from tests.unit.cli.provenance.kit import run
from tests.unit.router.chat.kit import ASK, CALL, THOUGHT
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import FILES, ScriptedDraft, ScriptedVerifier
from tests.unit.telemetry.telemetry_collector import collecting
from tests.unit.telemetry.telemetry_kit import fact

ANSWER = " ".join(f'"harbour{number}"' for number in range(30))
TIDE = {"name": "tide", "parameters": {"type": "object"}}
NO_ROUTER = "http://127.0.0.1:1"


@asynccontextmanager
async def tracing(**settings):
    """The collector has every span once the block has exited."""
    async with collecting() as collector:
        provider = setup(Telemetry(otlp_endpoint=collector.endpoint, slow_s=FOREVER_S, **settings), "router", "i")
        yield OtelRouterSpans(provider), collector
        await asyncio.to_thread(provider.shutdown, PATIENCE_S)


@asynccontextmanager
async def traced_frontend(text, **settings):
    async with (
        tracing() as (spans, collector),
        scripted_workers(Script(text)) as workers,
        frontend(workers | settings, spans=spans) as served,
    ):
        yield served, collector


async def look_up(spans, lookup_id, router=NO_ROUTER):
    async with fake_jaeger(spans, "v3 only") as jaeger:
        result = await run(f"trace {lookup_id} --json --jaeger {jaeger.make_url('')} --http {router}")
    return [json.loads(line) for line in result.stdout.splitlines()], result.stderr


def traced_tokens(collector):
    return [token for span in collector.named(names.DECODE) for token in read_tokens(span.attributes)]


@pytest.mark.parametrize("content", ["text", "ids", "hashes"])
async def test_every_token_keeps_its_model_within_the_content_policy(content):
    async with traced_frontend(ANSWER, content=content) as (served, collector):
        response = await served.sdk.generate(messages=ASK, max_tokens=600, speculation=Speculation("fixed", 3))
    tokens = traced_tokens(collector)
    assert [(t.index, t.model, t.source, t.verifier, t.drafter, t.round) for t in tokens] == [
        (
            t.index,
            t.proposer_model_id or t.verifier_model_id,
            t.source.value,
            t.verifier_model_id,
            t.drafter,
            t.round_id,
        )
        for t in response.tokens
    ]
    assert [token.id for token in tokens] == [t.id if content == "text" else None for t in response.tokens]
    assert any("rbour" in str(span.attributes) for span in collector.spans) == (content == "text")
    assert 1 < len(collector.named(names.DECODE)) <= len(tokens) // 64 + 1
    assert not collector.named(names.ROUND)


async def test_each_word_is_whole_in_some_span_and_stands_beside_its_models():
    async with traced_frontend(ANSWER, content="text") as (served, collector):
        response = await served.sdk.generate(messages=ASK, max_tokens=600, speculation=Speculation("fixed", 3))
    stretches = [span.attributes for span in collector.named(names.DECODE)]
    assert all(any(word in stretch[names.TEXT] for stretch in stretches) for word in ANSWER.split())
    runs = {label: text for stretch in stretches for label, text in json.loads(stretch[names.WORDS]).items()}
    assert "".join(runs.values()) == "".join(token.text for token in traced_tokens(collector))
    assert "".join(runs.values()).startswith(ANSWER)
    for label in runs:
        token = response.tokens[int(label.split()[0])]
        verb = f"proposed by {token.proposer_model_id}, verified" if token.proposer_model_id else "written"
        assert label == f"{token.index} {verb} by {token.verifier_model_id}"


def test_a_character_that_two_stretches_share_belongs_to_its_last_token():
    transcriber = Transcriber(TextCodec(FILES).detokenizer())
    encoded = "a é潮".encode()  # a token for each byte
    found = []
    for tokens in (encoded[:3], encoded[3:]):
        round_fact = fact(Trace(), len(tokens))
        committed = replace(round_fact.committed, verdict=replace(round_fact.committed.verdict, tokens=tuple(tokens)))
        stretch = Stretch(round_fact, committed)
        stretch.add(round_fact, committed)
        found += read_tokens(stretch_attributes(stretch, with_ids=True) | transcriber.attributes(stretch))
    assert [token.text for token in found] == ["a", " ", "", "é", "", "", "潮"]


async def test_the_command_decodes_ids_through_a_router_and_works_without_one():
    async with traced_frontend(ANSWER, content="text") as (served, collector):
        await served.sdk.generate(messages=ASK, max_tokens=600, request_id="mine")
    for span in collector.named(names.DECODE):  # as in the traces that 0.6.0 exported by default
        del span.attributes[names.WORDS]
    (undecoded,), warning = await look_up(collector.spans, "mine")
    assert {token["text"] for token in undecoded["tokens"]} == {None}
    assert "could not be decoded" in warning
    async with traced_frontend("") as (served, _):
        socket = shared_socket("127.0.0.1", 0)
        server = HttpServer(served.app, socket, grace_s=1)
        await server.start()
        (decoded,), warning = await look_up(collector.spans, "mine", f"http://127.0.0.1:{socket.getsockname()[1]}")
        await server.stop()
    assert "".join(token["text"] for token in decoded["tokens"]).startswith(ANSWER)
    assert not warning


def ids_in(value):
    if isinstance(value, list):
        return set().union(*map(ids_in, value))
    if isinstance(value, dict):
        own = {item for key, item in value.items() if item and (key == "id" or key.endswith("_id"))}
        return {item for item in own if isinstance(item, str)} | ids_in(list(value.values()))
    return set()


@pytest.mark.parametrize(
    ("path", "body", "num_ids"),
    [
        ("completions", {"prompt": "a"}, 4),
        ("chat/completions", {"messages": ASK, "tools": [{"type": "function", "function": TIDE}]}, 5),
        ("responses", {"input": "a", "tools": [{"type": "function", **TIDE}]}, 5),
        ("messages", {"messages": ASK, "max_tokens": 9}, 2),
    ],
)
async def test_every_id_in_a_response_finds_its_trace(path, body, num_ids):
    async with traced_frontend(THOUGHT + CALL) as (served, collector):
        response = (await served.http.post(f"/v1/{path}", json=body)).raise_for_status()
    root = collector.one(names.GENERATE)
    assert root.attributes[names.RESPONSE_ID] == response.json()["id"]
    ids = ids_in(response.json()) | {response.headers["x-request-id"]}
    assert len(ids) >= num_ids
    for seen_id in ids:
        found, _ = await look_up(collector.spans, seen_id)
        assert [item["trace_id"] for item in found] == [root.span.trace_id.hex()], seen_id


async def test_a_rejected_request_has_a_trace_that_does_not_quote_it():
    async with traced_frontend("a") as (served, collector):
        response = await served.http.post("/v1/completions", json={"prompt": "a", "temperature": "PRIVATE"})
    assert "PRIVATE" in response.text
    root = collector.one(names.GENERATE)
    assert root.attributes[names.REQUEST_ID] == response.headers["x-request-id"]
    assert root.attributes[names.ERROR_TYPE] == "InvalidRequest"
    assert "PRIVATE" not in str(root.span)


async def test_the_choices_of_a_request_share_its_trace():
    async with traced_frontend("a") as (served, collector):
        for _ in range(2):
            response = await served.http.post("/v1/chat/completions", json={"messages": ASK, "n": 3})
    assert len({span.span.trace_id for span in collector.spans}) == 2
    found, _ = await look_up(collector.spans, response.json()["id"])
    assert sorted(item["tags"].get(names.CHOICE, 0) for item in found) == [0, 1, 2]


@pytest.mark.parametrize("reason", ["the verifier disconnected", DRAINING])
async def test_a_failover_is_traced_with_every_token_even_if_not_sampled(reason):
    verifiers = [ScriptedVerifier(), ScriptedVerifier(incarnation="t-2")]
    events = []
    async with tracing(sample_ratio=0) as (spans, collector), cluster(verifiers, [ScriptedDraft()], spans) as router:
        async for event in router.generate(ask(400)):
            events.append(event)
            if isinstance(event, Committed) and event.index == 0:
                first, second = sorted(verifiers, key=lambda verifier: not verifier.sessions)
                first.leaving = reason == DRAINING
                if not first.leaving:
                    await first.kill()
    assert collector.one(names.FAILOVER).attributes == {names.REASON: reason, names.VERIFIER: first.address}
    prefills = collector.named(names.PREFILL)
    assert [span.attributes[names.VERIFIER] for span in prefills] == [first.address, second.address]
    assert [token.index for token in traced_tokens(collector)] == list(range(len(tokens_of(events))))
    assert collector.one(names.GENERATE).attributes[names.FAILOVERS] == 1


@pytest.mark.parametrize("router_died", [False, True])
async def test_the_command_shows_both_parts_of_a_resumed_request(router_died):
    async with tracing() as (spans, collector), cluster([ScriptedVerifier()], [], spans) as router:
        started, *before = await collect(router, ask(5, request_id="mine"))
        resume = Resume(PROMPT, tokens_of(before), 1, started.numerics_class, 9, started.session_id)
        await collect(router, ask(12, request_id="mine", tokens=None, resume=resume, trace=Trace(started.traceparent)))
    kept = [span for span in collector.spans if span.span.parent_span_id or not router_died]
    found, warning = await look_up(kept, "mine")
    assert [token["index"] for item in found for token in item["tokens"]] == list(range(12))
    assert "not in this trace" not in warning
    _, warning = await look_up([span for span in kept if span.attributes.get(names.DECODE_POSITION) != 0], "mine")
    assert "5 of its tokens are not in this trace" in warning
