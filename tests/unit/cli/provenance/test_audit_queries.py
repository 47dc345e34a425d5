"""Look-ups verify what they print and use a disposable index; replay keeps the original's content policy."""

import asyncio
import json
import time
from contextlib import suppress

import pytest
from paceline.cli.provenance import render
from paceline.cli.provenance.replay import replay
from paceline.common.config.common import Tls
from paceline.common.config.router import AuditConfig
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.types.errors import NotFound
from paceline.common.types.facts import RequestFact
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import REPLAY_CONTENT, Request
from paceline.router.audit.chain import ChainHead, list_log_files
from paceline.router.audit.index import index_path, load_index
from paceline.router.audit.reading import Search, find_responses
from paceline.router.audit.records import SessionRecords
from paceline.router.audit.retention import clean_up
from paceline.router.audit.writer import AuditWriter
from paceline.router.grpc.service import grpc_ingress
from paceline.router.tenants.auth import OPEN
from paceline_client import Client, InvalidRequestError, Speculation

from tests.support.pki import Authority
from tests.support.waiting import FOREVER_S, PATIENCE_S
from tests.unit.cli.provenance.kit import ended, run, watched
from tests.unit.cli.provenance.test_audit_log import ROUND, findings
from tests.unit.router.router_kit import ask, collect


def session(request_id, now=1.5, text="prompt"):
    request = Request(request_id=request_id, content="text", text=text)
    records = SessionRecords(RequestFact(request=request, session_id=request_id, sampling=SamplingParams()))
    return [records.request(now, {}), *records.round(ROUND.committed, ROUND.pairing, 0, now), records.end(now)]


async def write_files(folder, *batches, router="r"):
    """Write one sealed file per batch, and return all files of the folder."""
    config = AuditConfig(folder=str(folder), file_bytes=1024, fsync_s=FOREVER_S, on_write_error="block")
    writer = AuditWriter(config, {"kind": "file", "router": router, "padding": "x" * 1024})
    for batch in batches:
        writer.append(batch)
        assert await writer.written(writer.appended, PATIENCE_S)
    await writer.close()
    return list(list_log_files(folder).values())


@pytest.mark.parametrize("rechain", [False, True])
async def test_a_forged_record_fails_every_command_that_prints_it(tmp_path, rechain):
    path, _ = await write_files(tmp_path, session("a"), session("b"))
    forged = path.read_bytes().replace(b'"text":"prompt"', b'"text":"forged"')
    if rechain:
        records = [json.loads(line.split(b" ", 2)[2]) for line in forged.splitlines()]
        forged, _ = ChainHead(path.stem.encode()).extended(records)
    path.write_bytes(forged)
    for command in ("audit a", "audit a --json", f"audit a --html {tmp_path}/page", "audit", "failures a", "replay a"):
        result = await run(f"{command} --folder {tmp_path}")
        assert (result.exit_code, f"warning: {path.stem}: record " in result.stderr) == (1, True)
    assert "FAILED VERIFICATION" in (tmp_path / "page").read_text()
    assert (await run(f"audit b --folder {tmp_path}")).exit_code == 0


async def test_no_flipped_byte_in_a_requests_records_goes_unnoticed(tmp_path):
    (path,) = await write_files(tmp_path, session("a"))
    original = path.read_bytes()
    for offset in range(original.index(b"\n"), len(original)):
        path.write_bytes(original[:offset] + bytes([original[offset] ^ 1]) + original[offset + 1 :])
        index_path(path).unlink(missing_ok=True)
        with suppress(NotFound):
            (response,) = find_responses(tmp_path, "a")
            assert "FAILED VERIFICATION" in render.html_page([response])


async def test_a_look_up_that_skips_earlier_records_still_reaches_an_anchor(tmp_path):
    config = AuditConfig(folder=str(tmp_path), anchors=str(tmp_path / "apart"), fsync_s=FOREVER_S)
    writer = AuditWriter(config, {"kind": "file", "router": "r"})
    await writer.open()
    writer.append([*session("first"), *session("second", text="mine")])
    await writer.close()
    (path,) = list_log_files(tmp_path).values()
    path.write_bytes(path.read_bytes().replace(b'"text":"prompt"', b'"text":"forged"'))
    found = [find_responses(tmp_path, name, search=Search(config.anchors))[0] for name in ("first", "second")]
    assert [(bool(response.findings), response.warnings) for response in found] == [(True, []), (False, [])]
    assert "no readable anchor" in (await run(f"audit second --folder {tmp_path}")).stderr
    next(tmp_path.glob("apart/*")).write_bytes(b"")
    assert find_responses(tmp_path, "second", search=Search(config.anchors))[0].warnings


async def test_a_damaged_file_does_not_hide_the_others(tmp_path):
    await write_files(tmp_path, session("a"))
    name = "20000101T000000000000-00000000"
    (tmp_path / f"{name}.log.zst").write_bytes(b"garbage")
    for command in ("audit a", "audit"):
        result = await run(f"{command} --folder {tmp_path}")
        assert (result.exit_code, f"could not read all of {name}.log.zst" in result.stderr) == (0, True)
    assert f"{name}: tampered" in (await run(f"audit --verify --folder {tmp_path}")).stdout


async def test_the_index_skips_other_files_but_follows_a_session_into_the_next(tmp_path):
    request, *rest = session("a")
    await write_files(tmp_path, [request], rest, session("b", 2.5), session("c", time.time()))
    clean_up(AuditConfig(folder=str(tmp_path)), time.time())
    other = list(list_log_files(tmp_path).values())[2]
    other.write_bytes(bytes(other.stat().st_size))  # Reading it would cause a warning.
    found, listed = [await run(f"audit {query} --json --folder {tmp_path}") for query in ("a", "--since 1h")]
    assert (bool(json.loads(found.stdout)["tokens"]), found.stderr, listed.stderr) == (True, "", "requests: 1\n")


async def test_a_missing_damaged_or_foreign_index_is_rebuilt(tmp_path):
    first, second = await write_files(tmp_path, session("a"), session("b"))
    find_responses(tmp_path, "a")
    good = index_path(first).read_bytes()
    for bad in (b"", good[:-1], good[:-8] + bytes(4) + good[-4:], index_path(second).read_bytes()):
        index_path(first).write_bytes(bad)
        assert find_responses(tmp_path, "a")
        assert index_path(first).read_bytes() == good


async def test_verification_replaces_an_index_that_was_forged_to_hide_a_request(tmp_path):
    (path,) = await write_files(tmp_path, session("a"))
    original = path.read_bytes()
    path.write_bytes(original.replace(b'"request_id":"a"', b'"request_id":"z"'))
    find_responses(tmp_path, "z")
    path.write_bytes(original)
    assert findings(tmp_path) == ["its index was changed"]
    assert load_index(path).may_contain("a")


async def test_http_response_ids_are_found_and_lists_are_in_time_order(tmp_path):
    await write_files(tmp_path, [*session("a", 1.5), *session("cmpl-a", 3.5)], router="one")
    await write_files(tmp_path, session("b", 2.5, "x\u202ey\x1b"), router="two")
    ids = [find_responses(tmp_path, name)[0].request["request_id"] for name in ("chatcmpl-a", "resp_b", "cmpl-a")]
    listed = (await run(f"audit --folder {tmp_path}")).stdout
    assert ids == [line.split()[2] for line in listed.splitlines()] == ["a", "b", "cmpl-a"]
    assert find_responses(tmp_path, "msg_b")[0].request["request_id"] == "b"
    assert r"x\u202ey\x1b" in render.html_page(find_responses(tmp_path, "b"))


async def test_tenants_that_share_an_id_are_kept_apart_and_keep_their_content_policy(tmp_path):
    async with watched(tmp_path, content="text", tenant_content={"a": "hashes", "b": "ids"}) as env:
        for tenant in "abc":
            await collect(env.router, ask(4, request_id="r", tenant=tenant))
        await env.client.generate("x", max_tokens=1, request_id="evasive", baggage={REPLAY_CONTENT: "hashes"})
        replayed = await run(f"replay r --folder {tmp_path} --address {env.address}")
    assert [line[:29] for line in replayed.stdout.splitlines()] == [
        "tenant a, choice 0: tenant a ",
        "tenant b, choice 0: identical",
        "tenant c, choice 0: identical",
    ]
    listed = (await run(f"audit --json --tenant default --folder {tmp_path}")).stdout.splitlines()
    logged = [json.loads(line)["request"] for line in listed]
    assert [(entry["replay_of"], entry["content"]) for entry in logged] == [("", "text"), ("r", "ids"), ("r", "text")]
    assert (await run(f"audit r --folder {tmp_path} --html {tmp_path}/page")).exit_code == 2
    assert not (tmp_path / "page").exists()


async def test_an_output_is_checked_against_its_hash(tmp_path):
    async with watched(tmp_path, content="hashes") as env:
        ids = list((await env.client.generate("abc", max_tokens=5, request_id="r")).token_ids)
    results = [await run(f"audit r --folder {tmp_path} --token-ids '{given}'") for given in (ids, ids[1:], "x", "")]
    assert [result.exit_code for result in results] == [0, 1, 2, 2]


async def test_replay_resends_a_refused_drafter_and_compares_tokens_that_the_log_lacks(tmp_path):
    async with watched(tmp_path, content="text") as env:
        with pytest.raises(InvalidRequestError):
            await env.client.generate("abc", request_id="refused", speculation=Speculation(drafter="zz"))
        await env.client.generate("abc", max_tokens=9, request_id="r", speculation=Speculation("off"))
        refused = await run(f"replay refused --folder {tmp_path} --address {env.address}")
        (response,) = await ended(tmp_path, "r")
        del response.rounds[3]
        with Client(env.address) as client:
            assert (await asyncio.to_thread(replay, client, response))[0]
            response.end["answer_hash"] = "of another fourth token"
            assert not (await asyncio.to_thread(replay, client, response))[0]
    assert (refused.exit_code, refused.stdout.startswith("refused: speculation.drafter")) == (1, True)


async def test_generate_and_replay_connect_over_mutual_tls(tmp_path):
    files = Authority().issue(tmp_path / "tls", "127.0.0.1")
    certificates = Certificates(Tls(**files.model_dump(exclude={"domain"})), "ingress_tls")
    async with watched(tmp_path) as env:
        server = grpc_ingress(env.router, OPEN, "127.0.0.1", 0, max_calls=8, shared=False, certificates=certificates)
        options = f"--address 127.0.0.1:{await server.start()} --ca-file {files.ca_file}"
        options += f" --cert-file {files.cert_file} --key-file {files.key_file}"
        generated = json.loads((await run(f"generate abc --raw --max-tokens 3 --json {options}")).stdout)
        await ended(tmp_path, generated["request_id"])
        replayed = await run(f"replay {generated['request_id']} --folder {tmp_path} {options}")
        wrong = await run(f"generate abc {options} --ca-file {files.key_file}")
        await server.stop(0)
    assert replayed.stdout == "identical: 3 tokens\n"
    assert (wrong.exit_code, "--ca-file: expected PEM" in wrong.stderr) == (2, True)
