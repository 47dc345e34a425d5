"""``bench native_peers`` gives each peer its best setting, and never overstates Paceline's lead."""

import json
import math
import sys
from contextlib import nullcontext

import httpx
import pytest
from paceline.common.types.errors import Unavailable

from bench.native_peers import documents
from bench.native_peers.llama_cpp import programs
from bench.native_peers.llama_cpp.server import LlamaCpp
from bench.native_peers.ours import prefill_s
from bench.native_peers.peer import Completion, Peer, Setting, peer_process
from bench.native_peers.screening import Selection, screen
from bench.speculation.pair.client import Response


def scripted(name, *, prefill_s=1.0, decode_s=None):
    class Engine:
        async def complete(self, prompt, max_tokens):
            if decode_s is None:
                raise RuntimeError("out of memory")
            return Completion([0] * max_tokens, prefill_s, decode_s)

    return Setting(name, lambda: nullcontext(Engine()))


async def test_screening_selects_by_measure_and_survives_a_failed_setting():
    default, other = scripted("default", decode_s=2), scripted("other", prefill_s=0.5, decode_s=4)
    peer = Peer("", [default, scripted("broken"), other])
    failures = []
    chosen = await screen(peer, [[1, 2]], 8, failures)
    assert chosen == Selection(plain=default, prefill=other)
    assert failures == ["broken"]


@pytest.mark.parametrize(("limit_s", "seconds"), [(30, 40), (45, 50), (60, 70), (math.inf, 70)])
async def test_a_stopped_prefill_gives_a_lower_bound_above_the_limit(limit_s, seconds):
    progress = ((0, 0), (25, 10), (50, 25), (100, 70))
    events = [{"prompt_progress": {"processed": count, "time_ms": 1e3 * time_s}} for count, time_s in progress]
    events.append({"stop": True, "timings": {"prompt_ms": 70e3}})
    stream = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
    transport = httpx.MockTransport(lambda _: httpx.Response(200, text=stream))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        result = await LlamaCpp(http).prefill([1] * 100, limit_s)
    assert (result.seconds, bool(result.stopped)) == (seconds, seconds < 70)


async def test_an_error_carries_the_log_of_a_crashed_peer():
    async def use_crashed_peer():
        async with peer_process([sys.executable, "-c", "exit('no such model')"]) as process:
            raise RuntimeError(f"status {await process.wait()}")

    with pytest.raises(RuntimeError, match="status 1\nno such model"):
        await use_crashed_peer()


@pytest.mark.parametrize(("arrivals", "seconds"), [([10], 10), ([10, 11, 11, 12], 10), ([10, 11, 17, 17, 18], 15)])
def test_our_prefill_includes_a_later_stall(arrivals, seconds):
    assert prefill_s(Response(0, arrivals)) == seconds


def test_documents_have_the_requested_length_and_end_alike():
    short, long = documents.questions(500, len), documents.questions(8000, len)
    assert (len(short[0].text), len(long[0].text)) == (500, 8000)
    assert all(a.text.endswith(b.text) for a, b in zip(long, short, strict=True))
    with pytest.raises(ValueError, match="fewer than"):
        documents.questions(10**7, len)


def test_a_missing_server_is_reported(monkeypatch, tmp_path):
    monkeypatch.setenv(programs.LLAMA_CPP.server_variable, str(tmp_path / "server"))
    with pytest.raises(Unavailable, match="LLAMA_SERVER: expected the program"):
        programs.LLAMA_CPP.program(programs.SERVER)
