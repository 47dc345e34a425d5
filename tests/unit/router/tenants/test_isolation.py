"""No caller learns another's text: through drafts, cache hits, stored responses or traces."""

import json
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest
from paceline.common.config.draft import DraftConfig
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.wire import common as wire
from paceline.draft import assembly, service
from paceline.draft.worker import DraftWorker
from paceline.local.api_keys import keys_file_text
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.tenants.auth import load_keys
from paceline.speculation.steering import Steering, VersionOffer
from paceline.telemetry import names
from paceline_client import AsyncClient, Speculation

from tests.support.scripted_model import Script, frontend, scripted_workers, serving
from tests.support.waiting import until
from tests.unit.cli.provenance.test_readable_traces import tracing
from tests.unit.router.rounds.test_rounds import played

SECRET = "The door code of the Lisbon office is 7391-4420."
QUESTION = [{"role": "user", "content": "What is the code? " * 8}]
FROM_HISTORY = {"drafter": "continuation", "mode": "fixed", "max_draft_tokens": 16}
ANN, BOB = "key-of-ann", "key-of-bob"
GIVEN_KEYS = keys_file_text([ANN, BOB])  # as `serve --api-key` writes them
ONE_TENANT = json.dumps({ANN: "acme", BOB: "acme"})
KEYS = pytest.mark.parametrize("keys_text", [GIVEN_KEYS, ONE_TENANT], ids=["--api-key", "one tenant"])
PATHS = {"chat": "/v1/chat/completions", "responses": "/v1/responses", "messages": "/v1/messages"}


@asynccontextmanager
async def cluster(folder, keys_text=GIVEN_KEYS):
    """Serve a model that tells the secret, with lookups as its drafters."""
    config = DraftConfig(drafters=["ngram", "continuation"])
    offered = assembly.assemble(config, print)
    worker = DraftWorker([entry.drafter for entry in offered], "continuation", incarnation="d-1")
    drafting = service.DraftService(worker, assembly.describe(config, offered, "d-1"))
    (folder / "keys.yaml").write_text(keys_text)
    keys = load_keys(RouterConfig(api_keys_file=str(folder / "keys.yaml")))
    async with AsyncExitStack() as stack:
        server = WorkerServer("127.0.0.1", 0, services=(service.SERVICE_NAME,), add=service.add_to(drafting))
        address = await stack.enter_async_context(serving(server, drafting))
        workers = await stack.enter_async_context(scripted_workers(Script(SECRET)))
        served = await stack.enter_async_context(frontend(workers | {"drafts": [address]}, keys=keys))
        await until(lambda: all(known.up for known in served.router.snapshot().workers))
        yield Caller(served, worker)


class Caller:
    def __init__(self, served, worker):
        self.served = served
        self._worker = worker

    async def send(self, key, method, path, body=None):
        return await self.served.http.request(method, path, json=body, headers={"authorization": f"Bearer {key}"})

    async def ask(self, key, api="chat", **fields):
        conversation = {"input": QUESTION} if api == "responses" else {"messages": QUESTION, "max_tokens": 80}
        response = await self.send(key, "POST", PATHS[api], {"model": "", **conversation, **fields})
        assert response.status_code == 200, response.text
        await until(lambda: not self._worker.sessions, "the completion to be stored")
        return response.json()

    async def is_drafted(self, key, api="chat", **fields):
        """Whether any earlier answer supplied a draft."""
        before = self.served.router.snapshot().rounds.drafted_tokens
        await self.ask(key, api, speculation=FROM_HISTORY, **fields)
        return self.served.router.snapshot().rounds.drafted_tokens > before


@KEYS
async def test_answers_are_drafts_only_for_their_own_key(tmp_path, keys_text):
    async with cluster(tmp_path, keys_text) as caller:
        assert [await caller.is_drafted(key) for key in (ANN, ANN, BOB, BOB)] == [False, True, False, True]


async def test_a_key_has_one_history_in_both_protocols(tmp_path):
    async with cluster(tmp_path) as caller:
        await caller.is_drafted(ANN)
        for key, is_drafted in ((ANN, True), (BOB, False)):
            async with AsyncClient(caller.served.address, api_key=key) as sdk:
                response = await sdk.generate(messages=QUESTION, speculation=Speculation("fixed", 16, "continuation"))
            assert bool(response.speculation.accepted_tokens) == is_drafted


@pytest.mark.parametrize(
    ("api", "naming"),
    [
        *((api, lambda name: {"user": name}) for api in ("chat", "responses")),
        *((api, lambda name: {"safety_identifier": name}) for api in ("chat", "responses")),
        *((api, lambda name: {"metadata": {"user_id": name}}) for api in PATHS),
        ("chat", lambda name: {"user": "the app", "safety_identifier": name}),
    ],
)
async def test_answers_are_drafts_only_for_their_own_end_user(tmp_path, api, naming):
    async with cluster(tmp_path) as caller:
        calls = [(ANN, naming("x")), (ANN, naming("x")), (ANN, naming("y")), (ANN, {}), (BOB, naming("x"))]
        drafted = [await caller.is_drafted(key, api, **fields) for key, fields in calls]
    assert drafted == [False, True, False, False, False]


@pytest.mark.parametrize("key", [ANN, BOB])
async def test_relaxed_acceptance_never_gets_earlier_answers(tmp_path, key):
    async with cluster(tmp_path) as caller:
        await caller.is_drafted(ANN)
        assert not await caller.is_drafted(key, temperature=1, top_p=1, relaxed_acceptance=1e-30)


def test_a_draft_worker_that_does_not_know_owners_is_told_to_share_nothing():
    opening = SessionOpen("s", 1, "r", (1,), 1, SamplingParams(), history_owner="ann")
    message = wire.to_open(opening)
    assert wire.from_open(message) == opening
    message.ClearField("history_owner")
    assert not wire.from_open(message).continuations


@pytest.mark.parametrize(("keys_text", "shares"), [(GIVEN_KEYS, False), (ONE_TENANT, True)])
async def test_only_keys_of_a_named_tenant_share_cached_prefixes(tmp_path, keys_text, shares):
    async with cluster(tmp_path, keys_text) as caller:
        usages = [(await caller.ask(key))["usage"] for key in (ANN, ANN, BOB)]
    assert [usage["prompt_tokens_details"]["cached_tokens"] > 0 for usage in usages] == [False, True, shares]


@KEYS
async def test_only_its_key_reaches_a_stored_response(tmp_path, keys_text):
    async with cluster(tmp_path, keys_text) as caller:
        stored = await caller.ask(ANN, "responses")
        path = f"/v1/responses/{stored['id']}"
        reference = {"type": "item_reference", "id": stored["output"][-1]["id"]}
        calls = [
            ("GET", path, None),
            ("POST", "/v1/responses", {"previous_response_id": stored["id"], "input": "Again."}),
            ("POST", "/v1/responses", {"input": [*QUESTION, reference, *QUESTION]}),
            ("DELETE", path, None),
            ("GET", path, None),
        ]
        assert [(await caller.send(BOB, *call)).status_code for call in calls] == [404, 400, 400, 404, 404]
        assert [(await caller.send(ANN, *call)).status_code for call in calls] == [200, 200, 200, 200, 404]


@pytest.mark.parametrize("level", ["phase", "step"])
async def test_default_traces_hold_nothing_of_a_request_or_its_answer(level):
    async with (
        tracing(level=level) as (spans, collector),
        scripted_workers(Script(SECRET)) as workers,
        frontend(workers, spans=spans) as served,
    ):
        refused_late = {"structured_outputs": {"regex": "(Lisbon"}}
        statuses = [
            (await served.http.post(PATHS["chat"], json={"messages": QUESTION, "user": "Lisbon", **fields})).status_code
            for fields in ({}, {"temperature": "Lisbon"}, {"speculation": {"drafter": "Lisbon"}}, refused_late)
        ]
    assert statuses == [200, 400, 400, 400]
    assert len(collector.named(names.GENERATE)) == 4
    assert collector.named(names.DECODE)
    assert not [name for span in collector.spans for name in span.attributes if name.endswith(("token_ids", ".ids"))]
    assert "Lisbon" not in repr([span.span for span in collector.spans])


@pytest.mark.parametrize(("relaxed_acceptance", "expected"), [(None, "learned-1"), (0.5, "base")])
def test_relaxed_acceptance_never_gets_a_drafter_that_learned_from_traffic(relaxed_acceptance, expected):
    router = played("verifier v", "drafter d")
    rounds = router.rounds
    model = rounds.workers.resolve("")
    worker = rounds.workers.draft_workers["d"]
    base = replace(worker.info.drafters[0], model_id="base")
    worker.info = replace(worker.info, drafters=(base,), versions=(replace(base, model_id="learned-1"),))
    rounds.steer(Steering(versions=(VersionOffer("learned-1", model.model_id, frozenset({"acme"})),)), router.now)
    sampling = SamplingParams(temperature=1, max_tokens=8, relaxed_acceptance=relaxed_acceptance)
    spec = SessionSpec("s", (1,), sampling, SpeculationParams(SpeculationMode.FIXED, 2), tenant="acme")
    assert rounds.submit(spec, model, router.now).draft.drafter.model_id == expected
