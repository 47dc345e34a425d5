"""Per-token provenance in streams that request it."""

import json
from typing import Any

import httpx
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN

from tests.support.waiting import until
from tests.unit.router.router_kit import ask, cluster
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier
from tests.unit.router.scripted_router import ROUNDS, ScriptedRouter


async def chunks(path: str, **body: Any) -> list[dict[str, Any]]:
    """Return the choices of all chunks of a stream."""
    transport = httpx.ASGITransport(app=http_app(ScriptedRouter(), OPEN))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        response = await http.post(path, json={"stream": True, **body})
    events = [event.removeprefix("data: ") for event in response.text.split("\n\n")]
    assert events[-2:] == ["[DONE]", ""], response.text
    return [json.loads(event)["choices"][0] for event in events[:-2]]


CHAT = {"messages": [{"role": "user", "content": "Tell"}]}


async def test_every_round_has_full_provenance() -> None:
    for path, prompt in (("/v1/chat/completions", CHAT), ("/v1/completions", {"prompt": "Tell"})):
        result = [
            choice["provenance"]
            for choice in await chunks(path, **prompt, stream_options={"include_provenance": True})
            if "provenance" in choice
        ]
        assert [entry["round_id"] for entry in result] == [1, 2, 3, 4]
        assert [entry["index"] for entry in result] == [0, 1, 4, 8]
        assert [(entry["drafted"], entry["verified"], entry["accepted"]) for entry in result] == [
            (entry.drafted, entry.verified, entry.accepted) for entry in ROUNDS
        ]
        second = result[1]
        assert second["sources"] == ["accepted", "accepted", "corrected"]
        assert (second["token_ids"], second["texts"]) == ([0, 1, 2], ["t0", "t1", "t2"])
        assert (second["drafter"], second["proposer_model_id"], second["verifier_model_id"]) == (
            "ngram",
            "ngram",
            "fake",
        )


async def test_provenance_is_omitted_by_default() -> None:
    for options in ({}, {"stream_options": {"include_provenance": False}}):
        assert not any("provenance" in choice for choice in await chunks("/v1/chat/completions", **CHAT, **options))


async def test_status_reports_leases() -> None:
    target, draft = ScriptedVerifier(), ScriptedDraft()
    target.script.pause = True
    async with cluster([target], [draft]) as router:
        assert router.stats()["leases"] == ()
        response = router.generate(ask(4))
        await anext(response)  # wait for Started
        lease = {"verifier": target.address, "draft": draft.address, "sessions": 1}
        await until(lambda: list(router.stats()["leases"]) == [lease], "the lease to be reported")
        target.script.pause = False
        await response.aclose()
        assert router.stats()["leases"] == ()
