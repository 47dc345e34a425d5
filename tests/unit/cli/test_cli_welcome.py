"""The message that `paceline up` prints when it is ready."""

import json
import shlex

from paceline.cli.serving.welcome import DecodeTiming, active_drafters, format_speedup, measure_speedup, next_steps
from paceline.local.spec import ClusterSpec, Configurations

from tests.unit.cli.cli_scripted import Scripted


def test_each_step_can_be_copied() -> None:
    page, chat, curl, status = next_steps("http://127.0.0.1:8000", "127.0.0.1:9000", "m", keys=False)
    assert page.endswith(" http://127.0.0.1:8000/")
    assert chat.endswith(" paceline chat")
    assert status.endswith(" paceline status --watch")
    *_, body = shlex.split(curl)
    assert json.loads(body)["model"] == "m"


def test_commands_include_custom_ports_and_keys() -> None:
    _, chat, curl, _ = next_steps("http://127.0.0.1:1", "127.0.0.1:2", "m", keys=True)
    assert chat.endswith("paceline chat --address 127.0.0.1:2")
    assert "curl http://127.0.0.1:1/v1/chat/completions -H " in curl
    assert "authorization: Bearer $PACELINE_API_KEY" in curl


def test_the_speedup_is_a_ratio_of_throughputs() -> None:
    plain = DecodeTiming(tokens=100, seconds=2.0, rounds=100)
    drafted = DecodeTiming(
        tokens=100, seconds=1.0, rounds=40, verify_rounds=40, committed=100, drafters={"ngram", "dspark"}
    )
    message = format_speedup(plain, drafted)
    assert message.startswith("2.00× plain decoding (50 → 100 tokens/s) on sample prompts, τ 2.50, drafts from ")
    assert "dspark, ngram" in message


def test_a_few_long_drafts_count_as_a_speedup() -> None:
    plain = DecodeTiming(tokens=96, seconds=2.0, rounds=96)
    drafted = DecodeTiming(tokens=96, seconds=1.0, rounds=50, verify_rounds=4, committed=50, drafters={"ngram"})
    assert format_speedup(plain, drafted).startswith("2.00× plain decoding")


def test_the_reason_for_disabled_speculation_is_given() -> None:
    plain = DecodeTiming(tokens=100, seconds=1.0, rounds=100)
    assert format_speedup(plain, plain).startswith("mostly off on sample prompts: 0 of 100 rounds had drafts; ")
    assert "×" not in format_speedup(plain, DecodeTiming(tokens=100, seconds=0.5, rounds=100)), "only noise"
    assert format_speedup(plain, DecodeTiming()).startswith("not measured: the completions were too short")


async def test_the_speedup_is_measured_with_and_without_speculation() -> None:
    with Scripted() as server:
        message = await measure_speedup(server.address, ["one", "two"])
        modes = [request.speculation.mode for request in server.requests]
        assert not any(request.speculation.continuations for request in server.requests)
    assert "× plain decoding" in message
    assert len(modes) == 4
    assert modes[0] != modes[1]


async def test_an_unreachable_server_is_not_an_error() -> None:
    assert (await measure_speedup("127.0.0.1:1", ["one"])).startswith("not measured: no server took the request")


def test_active_drafters_are_listed() -> None:
    draft = Configurations(ClusterSpec(draft_model="small")).draft
    assert active_drafters(draft, "") == "auto: ngram, continuation, model (small); only on request: dspark"
    assert active_drafters(draft, "dspark") == "dspark; only on request: ngram, continuation, model"
    assert active_drafters(draft, "typo").startswith("none: the default drafter typo is not among ngram")
