"""The everyday workload: its requests, its resumption and its bars."""

import json
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace

import httpx
import pytest
from paceline.common.config.draft import DraftConfig

from bench.everyday.client import Endpoint, Sample
from bench.everyday.collector import Collector
from bench.everyday.options import TARGET
from bench.everyday.paceline_server import PacelineServer
from bench.everyday.sides import Side
from bench.everyday.store import SampleStore
from bench.everyday.workload import HELD_OUT, SCREENING, TUNING, WARM_UP
from bench.lib.arguments import parse
from bench.lib.small_cluster import small_cluster
from bench.native_peers.everyday import comparison
from bench.native_peers.everyday.peers import ChatPeer
from bench.native_peers.everyday.server import PeerServer
from bench.speculation.pair.__main__ import main
from bench.speculation.pair.client import PLAIN, fixed
from bench.speculation.pair.everyday import accepted, bars, command, rounds


def sample(rate=1.0, origin="", **fields):
    return Sample(0, 100 / rate, 10, 0, 100, origin, **fields)


def at_rates(**sides):
    return {name: [sample(rate) for rate in rates] for name, rates in sides.items()}


@dataclass
class ScriptedServer:
    identity: str
    log: list = field(default_factory=list)  # its identity with the seed of each timed request
    bodies: list = field(default_factory=list)
    cut_off_seed: int | None = None
    num_cached_tokens: int = 0

    @asynccontextmanager
    async def start(self):
        async with httpx.AsyncClient(transport=httpx.MockTransport(self.answer), base_url="http://server") as http:
            yield Endpoint(http, "", {})

    def answer(self, request):
        body = json.loads(request.content)
        self.bodies.append(body)
        if body["seed"] != WARM_UP.seed:
            self.log.append(f"{self.identity}{body['seed']}")
        details = {"cached_tokens": self.num_cached_tokens}
        chunk = {"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 5, "prompt_tokens_details": details}}
        end = "" if body["seed"] == self.cut_off_seed else "data: [DONE]\n\n"
        return httpx.Response(200, text=f"data: {json.dumps(chunk)}\n\n{end}")


class InProcessServer:
    identity = "in process"

    @asynccontextmanager
    async def start(self):
        async with small_cluster("fake:eos=0", DraftConfig(engine={"model": "fake:eos=0"})) as (http, _):
            yield Endpoint(http, "", {"model": "fake:eos=0", "return_token_ids": True})


async def collect(folder, *servers, max_tokens=8):
    async with aclosing(Collector(SampleStore(folder))) as collector:
        return await collector.collect([Side(each.identity, each, max_tokens) for each in servers], HELD_OUT[:4], 2)


def test_the_conversations_are_varied_and_end_with_the_user():
    assert len({each.turns for each in HELD_OUT} - {each.turns for each in SCREENING}) == len(HELD_OUT)
    assert [each.kind for each in HELD_OUT] == [each.kind for each in TUNING]
    assert {each.kind for each in HELD_OUT[:5]} == {"advice", "code", "document", "follow-up", "language"}
    assert {each.messages[-1]["role"] for each in HELD_OUT} == {"user"}
    assert {type(turn) for each in HELD_OUT for turn in each.turns} == {str}


async def test_requests_leave_sampling_and_thinking_to_the_model_and_share_no_cache(tmp_path):
    server = ScriptedServer("a")
    await collect(tmp_path, server)
    assert set(server.bodies[-1]) == {"messages", "seed", "max_tokens", "cache_salt", "stream", "stream_options"}
    assert len({body["cache_salt"] for body in server.bodies}) == len(server.bodies)
    with pytest.raises(RuntimeError, match="expected no cached"):
        await collect(tmp_path, ScriptedServer("b", num_cached_tokens=16))


async def test_servers_take_turns_and_a_failed_run_resumes(tmp_path):
    log = []
    with pytest.raises(RuntimeError, match="cut off"):
        await collect(tmp_path, ScriptedServer("a", log), ScriptedServer("b", log, cut_off_seed=4))
    samples = await collect(tmp_path, ScriptedServer("a", log), ScriptedServer("b", log))
    assert " ".join(log) == "a1 a2 b1 b2 b3 b4 b4 a3 a4"
    unused = ScriptedServer("a")
    assert await collect(tmp_path, unused, ScriptedServer("b")) == samples
    assert not unused.bodies


async def test_untimed_samples_take_one_turn_per_server_and_are_reused(tmp_path):
    log = []
    sides = [Side(name, ScriptedServer(name, log), 8) for name in "ab"]
    async with aclosing(Collector(SampleStore(tmp_path))) as collector:
        await collector.collect_untimed(sides[:1], HELD_OUT[:1], 2)
        await collector.collect_untimed(sides, HELD_OUT[:3], 2)
    assert " ".join(log) == "a1 a2 a3 b1 b2 b3"


async def test_damaged_outdated_and_other_samples_are_measured_again(tmp_path):
    server = ScriptedServer("a")
    await collect(tmp_path, server)
    next(tmp_path.glob(f"{HELD_OUT[0].name}-*")).write_text("{")
    SampleStore(tmp_path).put(Side("a", server, 8), HELD_OUT[2], sample())  # of 1970
    await collect(tmp_path, server, ScriptedServer("b"))
    await collect(tmp_path, server, max_tokens=9)
    assert " ".join(server.log[4:]) == "a1 a3 a1 a2 a3 a4"


def test_a_retrained_draft_and_other_settings_have_samples_of_their_own(tmp_path):
    server = PacelineServer("fake:", str(tmp_path))
    changes = [{}, {"kernels": "avx2"}, {"settings": ("a=1",)}, {"checkout": tmp_path}, {"model": "demo"}]
    identities = {replace(server, **change).identity for change in changes}
    (tmp_path / "model.safetensors").touch()
    assert len({*identities, server.identity}) == len(changes) + 1


async def test_paceline_reports_tokens_accepted_length_and_rounds_of_each_size(tmp_path):
    server = InProcessServer()
    sides = [Side(name, server, 24, {"speculation": mode}) for name, mode in (("plain", PLAIN), ("default", fixed(4)))]
    async with aclosing(Collector(SampleStore(tmp_path))) as collector:
        samples = await collector.collect(sides, HELD_OUT[:1], 1)
        (curve,) = await rounds.collect(collector, server, HELD_OUT[:1], 24)
        assert await rounds.collect(collector, server, HELD_OUT[:1], 24) == [curve]
    assert bars.judge_tokens(samples)
    assert samples["default"][0].accepted_length > 4
    assert [max(map(len, curve[rows].rounds)) for rows in (1, 2, 3, 4)] == [1, 2, 3, 4]


@pytest.mark.parametrize(("default", "met"), [((1.4, 2.8, 4), True), ((1.3, 2.6, 8), False), ((1.4, 2.8, 3.9), False)])
@pytest.mark.usefixtures("required_goals")
def test_speed_is_judged_by_conversation(default, met):
    assert bars.judge_speedup(at_rates(plain=(1, 2, 4), default=default), 1.35) == met


@pytest.mark.parametrize(("model", "goal"), [(TARGET, 1.1), (bars.UNSEEN_TARGET, 1.25), ("demo", 1)])
@pytest.mark.usefixtures("required_goals")
def test_each_model_has_its_goal_against_the_last_release(model, goal):
    assert bars.judge_gain(at_rates(default=[goal + 0.01], previous=[1]), model)
    assert not bars.judge_gain(at_rates(default=[goal - 0.01], previous=[1]), model)


def test_the_speedup_of_decoding_leaves_out_the_prefill(capsys):
    plain = sample(rounds=[[1], [2], [3], [4]], arrivals_s=[9, 10, 11, 12])
    default = sample(rounds=[[1], [2, 3, 4]], arrivals_s=[8, 10])
    one_chunk = sample(rounds=[[1]], arrivals_s=[9])
    bars.judge_speedup({"plain": [plain, one_chunk], "default": [default, one_chunk]}, 1)
    assert "decoding alone: 1.5 " in capsys.readouterr().out


@pytest.mark.parametrize(("sizes", "met"), [((700, 850), True), ((851, 700), False), ((None,), False)])
def test_the_draft_workers_largest_size_counts(sizes, met):
    samples = {"default": [sample(draft_worker_mb=size) for size in sizes], "previous": [sample(draft_worker_mb=600)]}
    assert bars.judge_draft_memory(samples) == met


@pytest.mark.parametrize(("estimate", "met"), [("2.2", True), ("2.4", False), ("1.6", False), ("no", False)])
@pytest.mark.usefixtures("required_goals")
def test_the_estimate_must_be_near_the_median(estimate, met):
    default = sample(2, f"for an estimated {estimate} times the speed of plain decoding")
    assert bars.judge_estimate({"plain": [sample()], "default": [default]}) == met


@pytest.mark.parametrize(
    ("english", "other", "met"), [(2, 2.3, True), (1.9, 3, False), (3, 2.1, False), (3, None, False)]
)
@pytest.mark.usefixtures("required_goals")
def test_accepted_length_is_judged_by_language(english, other, met):
    groups = accepted.by_language(HELD_OUT)
    lengths = {accepted.ENGLISH: english, accepted.OTHER: other, accepted.THINKING: 1}
    default = [sample(accepted_length=lengths[name]) for name, group in groups.items() for _ in group]
    assert accepted.judge({"default": default, "previous": [sample(accepted_length=2)] * len(default)}, groups) == met


async def test_other_languages_are_answered_with_and_without_thinking(tmp_path):
    server = ScriptedServer("a")
    async with aclosing(Collector(SampleStore(tmp_path))) as collector:
        await accepted.collect(collector, {"default": server}, accepted.by_language(HELD_OUT[2:4]), 8, 1)
    off = {"enable_thinking": False}
    sent = [(body["seed"], body.get("chat_template_kwargs")) for body in server.bodies[1:]]
    assert sent == [(3, None), (4, off), (1004, off), (4, None)]


def test_a_differing_token_fails():
    samples = {"plain": [sample(rounds=[[1], [2]])], "default": [sample(rounds=[[1, 2]])]}
    assert bars.judge_tokens(samples)
    assert not bars.judge_tokens(samples | {"default": [sample(rounds=[[1, 3]])]})


@pytest.mark.parametrize(("prefill_s", "met"), [(3, False), (4, True)])
@pytest.mark.usefixtures("required_goals")
def test_a_round_may_take_as_long_as_the_prefill_of_its_rows(prefill_s, met):
    def answer(rows, round_s):
        count = 12 // rows
        return sample(rounds=[[0] * rows] * count, arrivals_s=[9 + index * round_s for index in range(count)])

    curve = {rows: answer(rows, round_s) for rows, round_s in {1: 1, 2: 1.1, 3: 1.1, 4: 1.8}.items()}
    assert rounds.judge([curve | {rounds.FIRST: sample(arrivals_s=[prefill_s])}]) == met


@pytest.mark.parametrize(
    ("available", "options", "cases"),
    [
        ("avx2 scalar", "", "q4_k_m_speedup q4_k_m_previous q4_k_m_accepted q4_k_m bf16_speedup bf16_previous bf16"),
        ("neon", "--measures=plain", "q4_k_m_speedup bf16_speedup"),
        (
            "avx512 avx2",
            "--formats=bf16",
            "bf16_speedup bf16_previous bf16_accepted bf16 bf16_avx2_speedup bf16_avx2_previous bf16_avx2",
        ),
        ("neon", "--measures=previous", "q4_k_m_previous bf16_previous"),
        ("avx512 avx2", "--formats=Q4_K_M --measures=accepted --model=org/Other", "other_q4_k_m_accepted"),
    ],
)
def test_no_case_runs_twice(available, options, cases):
    arguments = parse(command.parser(), "pair", options.split())
    variants = command.kernels_to_force(arguments.kernels, available.split())
    assert list(command.plan_cases(arguments, variants)) == cases.split()


@pytest.mark.parametrize("option", ["--formats=q5", "--measures=", "--conversations=99", "--gguf=none", "--against=/"])
def test_bad_options_are_refused(option):
    with pytest.raises(SystemExit, match="2"):
        main([option])


async def test_screening_builds_on_the_fastest_setting_and_survives_a_crash(tmp_path):
    """Only the setting without stored samples is started."""
    default = PeerServer("", "default", ("false",), {})
    packed = default.with_options("packed", ["-p"])
    drafting = packed.with_options("draft", ["-d"])
    store = SampleStore(tmp_path)
    for server, rate in {default: 1, packed: 2, drafting: 4, packed.with_options("lookup", ["-l"]): 3}.items():
        for conversation in SCREENING:
            store.put(Side("", server, 8), conversation, sample(rate))
    peer = ChatPeer([default], [{"packed": ["-p"]}, {"broken": ["-b"], "draft": ["-d"], "lookup": ["-l"]}])
    failures = []
    assert await comparison.screen(Collector(store), peer, 8, failures) == drafting
    assert failures == ["default, packed, broken"]


@pytest.mark.parametrize(("fast", "met"), [(2, True), (3, False)])
@pytest.mark.usefixtures("required_goals")
def test_paceline_faces_the_fastest_peer(fast, met):
    assert comparison.judge(at_rates(slow=[1], ours=[4], fast=[fast]), "ours", 1.8) == met


async def test_a_disturbed_peer_fails_the_comparison_and_is_measured_again(tmp_path):
    disturbed = sample(is_disturbed=True)
    assert not comparison.judge({"ours": [sample(9)], "peer": [disturbed]}, "ours", 1.8)
    server = ScriptedServer("a")
    await collect(tmp_path, server)
    SampleStore(tmp_path).put(Side("a", server, 8), HELD_OUT[1], disturbed)
    await collect(tmp_path, server)
    assert server.log[4:] == ["a2"]


@pytest.mark.e2e
def test_the_command_stores_its_report(tmp_path):
    options = "--model=fake:eos=0 --formats=bf16 --kernels=best --measures=plain --conversations=2 --max-tokens=8"
    # A fake model gets no draft, and so no estimate, which misses that bar.
    assert main([*options.split(), f"--samples={tmp_path}", "--report", "--check"], tmp_path) == 1
    report = (tmp_path / "pair_everyday_fake_eos_0_bf16_speedup.txt").read_text()
    assert "draft: lookups only" in report
    assert "differ from plain decoding: 0 of 16 met" in report
