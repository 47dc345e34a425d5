"""The audit log matches what clients received, and the audit, replay and failures commands read it."""

import asyncio
import json
from contextlib import aclosing
from pathlib import Path

import pytest
from paceline.cli.provenance.replay import _request_arguments, replay
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.types import wire
from paceline.common.types.errors import NotFound
from paceline.common.types.params import Grammar, GrammarKind, SamplingParams, VerificationMode
from paceline.common.types.requests import Committed, Resume, Started
from paceline.router.audit.chain import list_log_files, read_log_lines
from paceline.router.audit.reading import find_responses
from paceline.router.audit.records import hash_tokens, sampling_options
from paceline.router.auditor import redacted_config
from paceline_client import Client, InvalidRequestError, Speculation
from paceline_client._options import build_request

from tests.unit.cli.cli_scripted import Scripted
from tests.unit.cli.provenance.kit import ended, run, watched
from tests.unit.router.router_kit import PROMPT, ask, collect, tokens_of
from tests.unit.router.router_workers import DraftScript, ScriptedDraft

FIXED = Speculation("fixed", 3)


async def test_every_token_is_logged_with_its_provenance_before_it_is_sent(tmp_path: Path) -> None:
    baggage = {"paceline.prompt_version": "v 7,é", "paceline.domain": "code"}
    async with watched(tmp_path, telemetry={"sample_ratio": 0}, content="text") as env:
        call = env.client.stream("<b>\x1b[2J", max_tokens=40, request_id="r", speculation=FIXED, baggage=baggage)
        async with call as stream:
            async for chunk in stream:
                assert len(find_responses(tmp_path, "r")[0].tokens()) > chunk.tokens[-1].index
            response = await stream.result()
    logged = json.loads((await run(f"audit r --folder {tmp_path} --json")).stdout)
    assert [(t["id"], t["source"], t["model"], t["round"]) for t in logged["tokens"]] == [
        (t.id, t.source.value, t.proposer_model_id or t.verifier_model_id, t.round_id) for t in response.tokens
    ]
    assert "".join(t["text"] for t in logged["tokens"]) == bytes(response.token_ids).decode()
    assert {(t["model"], t["fingerprint"]) for t in logged["tokens"]} == {
        ("guess", "weights of guess"),
        ("scripted", response.started.fingerprint),
    }
    assert (logged["request"]["prompt_version"], logged["request"]["options"]["seed"]) == (
        "v 7,é",
        response.started.seed,
    )
    assert (logged["end"]["answer_hash"], response.unaudited) == (hash_tokens(response.token_ids), False)
    assert r"<b>\x1b[2J" in (await run(f"audit r --folder {tmp_path}")).stdout
    await run(f"audit r --folder {tmp_path} --html {tmp_path}/page")
    assert "&lt;b&gt;" in (tmp_path / "page").read_text()
    counts = [
        (await run(f"audit --folder {tmp_path} {option}")).stderr
        for option in ("--since 1h", "--since 2999-01-01", "--tenant x")
    ]
    assert counts == ["requests: 1\n", "requests: 0\n", "requests: 0\n"]
    assert "log intact" in (await run(f"audit --verify --folder {tmp_path}")).stdout
    next(iter(list_log_files(tmp_path).values())).unlink()
    assert (await run(f"audit --verify --folder {tmp_path}")).exit_code == 1


@pytest.mark.parametrize("content", ["text", "ids", "hashes"])
async def test_log_and_traces_keep_no_more_than_the_tenants_policy_allows(tmp_path: Path, content: str) -> None:
    async with watched(tmp_path, telemetry={"level": "round"}, tenant_content={"default": content}) as env:
        await env.client.generate("PROMPT", max_tokens=8, request_id="r", stop=["STOP"])
        with pytest.raises(InvalidRequestError):
            await env.client.generate("PROMPT", speculation=Speculation(drafter="QUOTED"))
        await ended(tmp_path, "r")
        replayed = await run(f"replay r --folder {tmp_path} --address {env.address}")
    allowed = {"hashes": "", "ids": "QUOTED", "text": "QUOTED PROMPT"}
    log = b"".join(line for path in list_log_files(tmp_path).values() for line in read_log_lines(path)).decode()
    traces = "".join(str(received.span) for received in env.collector.spans)
    for output, policy in ((log, content), (traces, "text" if content == "text" else "hashes")):
        assert [word for word in allowed["text"].split() if word in output] == allowed[policy].split()
    assert {'"ids":' in log, '"prompt":' in log, "STOP" in log} == {content != "hashes"}
    assert ("token.ids" in traces) == (content == "text")
    assert ("its requests cannot be replayed" if content == "hashes" else "identical: 8 tokens") in replayed.output


async def test_a_resumed_request_is_one_logged_response_that_other_tenants_cannot_extend(tmp_path: Path) -> None:
    async with watched(tmp_path) as env, aclosing(env.router.generate(ask(30, request_id="r"))) as events:
        started, first = await anext(events), await anext(events)
        assert isinstance(started, Started)
        assert isinstance(first, Committed)
        resume = Resume(PROMPT, first.verdict.tokens, 1, started.numerics_class, 9, started.session_id)
        with pytest.raises(NotFound):
            await collect(env.router, ask(30, tokens=None, resume=resume, request_id="theirs", tenant="other"))
        rest = await collect(env.router, ask(30, tokens=None, resume=resume, request_id="r"))
    (response,) = find_responses(tmp_path, "r")
    assert tuple(token.id for token in response.tokens()) == tokens_of([first, *rest])
    assert (response.outcome, response.end["answer_hash"]) == ("length", hash_tokens(tokens_of([first, *rest])))


async def test_replay_reports_the_divergence_and_the_changed_fingerprint(tmp_path: Path) -> None:
    async with watched(tmp_path) as env:
        await env.client.generate("abc", max_tokens=9, request_id="r", speculation=Speculation("off"))
        (response,) = await ended(tmp_path, "r")
        record, pairing = response.rounds[5]
        record["ids"], pairing["fingerprint"] = [1], "older"
        with Client(env.address) as client:
            identical, report = await asyncio.to_thread(replay, client, response)
    assert not identical
    assert report.startswith("diverges at token 5: recorded 1, now ")
    assert "fingerprint: recorded older, now " in report
    assert "rounding" not in report
    with Scripted(engine="vllm") as server, Client(server.address) as client:
        _, report = await asyncio.to_thread(replay, client, response)
    assert "lossless up to rounding" in report


@pytest.mark.parametrize("kind", GrammarKind)
def test_every_sampling_option_round_trips_through_its_record(kind: GrammarKind) -> None:
    sampling = SamplingParams(
        0.5, 7, 0.75, 0.125, 2**64 - 1, 9, ("x",), (3,), False, VerificationMode.REJECTION, 1.5, 0.5, 0.25,
        ((4, -1.0),), 2, ((5, 6),), 0, 1, Grammar(kind, "{}"), None, False, True,
    )  # fmt: skip
    record = {"content": "ids", "prompt": [1], "options": sampling_options(sampling), "model": "m", "choice": 3}
    arguments = _request_arguments(json.loads(json.dumps(record | {"request_id": "r"})), answered=True)
    assert wire.from_sampling(build_request(arguments.pop("prompt"), arguments).sampling) == sampling  # type: ignore[arg-type]


async def test_failed_requests_are_recorded_up_to_a_size_limit_and_can_be_replayed(tmp_path: Path) -> None:
    async with watched(tmp_path, content="text", max_tokens_limit=5) as env:
        await env.client.generate("fine", request_id="fine")
        for name, prompt in (("small", "abc"), ("huge", "x" * 100_000)):
            with pytest.raises(InvalidRequestError):
                await env.client.generate(prompt, speculation=Speculation(drafter="new"), request_id=name)
    listed, details = [(await run(f"failures --folder {tmp_path} {argument}")).stdout for argument in ("", "small")]
    assert [line.split()[2] for line in listed.splitlines()] == ["small", "huge"]
    assert all(text in details for text in ("drafter: expected one of", "max_tokens_limit: 5", "trace id"))
    async with watched(tmp_path, [ScriptedDraft(DraftScript(drafters=("new",)))]) as env:
        small, huge = [
            await run(f"replay {name} --folder {tmp_path} --address {env.address}") for name in ("small", "huge")
        ]
    assert "ended as InvalidRequest, now completes" in small.stdout
    assert "cannot replay" in huge.stdout
    assert (small.exit_code, huge.exit_code) == (1, 1)


def test_the_recorded_configuration_contains_no_secret() -> None:
    secrets = ["registry.redis=unix:///s?password=SECRET", "affinity_redis=redis://:SECRET@x"]
    secrets.append("state_redis=unix:///s?password=SECRET")
    secrets += ["telemetry={otlp_endpoint: 'https://a:SECRET@x', otlp_headers: {a: SECRET}}"]
    assert "SECRET" not in json.dumps(redacted_config(load(RouterConfig, None, secrets)))
