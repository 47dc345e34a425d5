"""Placement and drafting where a model has verifiers with different engines."""

import pytest
from paceline.common.types.capabilities import RELAXED_ACCEPTANCE
from paceline.common.types.errors import Unsupported
from paceline.common.types.messages import Proposal
from paceline.common.types.workers import Side
from paceline.speculation.request_pricing import DrafterStats, RequestPricing
from paceline.speculation.step_costs import StepCosts

from tests.unit.router.rounds.test_rounds import played
from tests.unit.router.rounds.test_workers import registry, target
from tests.unit.router.router_workers import VLLM_CAPABILITIES

RELAXED = {RELAXED_ACCEPTANCE: 0.5}
# Both are in one numerics class, so that only capabilities keep a session off the vLLM verifier.
MIXED = ("verifier gpu engine=vllm", "verifier cpu")
RUNNING = (*MIXED, "submit s relaxed=0.5", "opened s", "verdict s 4")


def opens(lines):
    return [line.partition(" on ")[2].partition(",")[0] for line in lines if "open s " in line]


def test_a_session_is_placed_only_where_its_options_are_supported():
    assert opens(played(*MIXED).play("submit s")) == ["gpu"]
    assert opens(played(*MIXED).play("submit s relaxed=0.5")) == ["cpu"]


def test_failover_waits_for_a_capable_verifier_even_of_another_class():
    router = played(*RUNNING)
    assert router.play("lost cpu") + router.play("wait 0.5") == []
    assert opens(router.play("verifier other class=d")) == ["other"]


def test_the_wait_ends_with_a_retryable_error_although_an_incapable_verifier_is_up():
    router = played(*RUNNING, "lost cpu")
    (line,) = router.play(f"wait {router.rounds.policy.grace_s + 1}")
    assert "s: Unavailable" in line
    (line,) = router.play("submit t relaxed=0.5")
    assert "Unavailable" in line
    assert "that supports relaxed_acceptance is up" in line


def test_a_running_session_waits_for_capacity_on_a_capable_verifier():
    router = played(*MIXED, "submit s relaxed=0.5", "opened s", "verifier small 1", "submit t relaxed=0.5", "opened t")
    assert router.play("lost cpu") + router.play("wait 1") == []
    router.play("cancel t")
    assert opens(router.play("wait 3")) == ["small"]


@pytest.mark.parametrize("trouble", [("draining cpu", "verdict s 5"), ("wait 4", "heartbeat gpu", "wait 2")])
def test_a_session_leaves_a_draining_or_suspect_verifier_only_for_a_capable_one(trouble):
    router = played(*RUNNING)
    assert opens([line for command in trouble for line in router.play(command)]) == []
    assert opens(router.play("verifier other") + router.play("verdict s 6")) == ["other"]


def test_a_failed_step_does_not_wait_for_an_incapable_verifier():
    assert any("InvalidRequest" in line for line in played(*RUNNING).play("verdict s resync failed"))


def test_an_option_is_refused_only_if_no_member_supports_it():
    workers = registry()
    workers.verifier_up("gpu", target(capabilities=VLLM_CAPABILITIES, context_length=1000), "r", 0.0)
    workers.verifier_up("cpu", target(), "r", 0.0)
    workers.down(Side.VERIFIER, "cpu", 0.0)
    assert [workers.resolve("m", options).context_length for options in ({}, RELAXED)] == [1000, 64]
    (model,) = workers.models()
    assert (model.engines, model.identical_text, model.unsupported_options) == (("native", "vllm"), False, ())
    workers.forget(Side.VERIFIER, "cpu")
    with pytest.raises(Unsupported, match=r"^relaxed_acceptance: .* the vllm engine"):
        workers.resolve("m", RELAXED)
    assert workers.models()[0].unsupported_options == ("relaxed_acceptance", "verification_mode")
    workers.forget(Side.VERIFIER, "gpu")
    assert workers.resolve("m", RELAXED).model_id == "m"  # the next verifier's engine is unknown


@pytest.mark.parametrize("mode", ["auto", "fixed"])
def test_drafts_skip_the_prefill_and_respect_the_verifiers_limit(mode):
    router = played("verifier v engine=vllm k=2", "drafter d", f"submit s mode={mode} k=9", "opened s draft")
    assert router.play("opened s")[0].startswith("verify on v")
    assert not router.draft_requests
    assert any(line.startswith("ask d for 2 ") for line in router.play("verdict s 4"))


def test_the_limit_follows_the_verifier_after_a_failover():
    router = played("verifier cpu", "drafter d", "submit s k=9", "opened s draft", "opened s")
    assert router.draft_requests["s"][1].max_draft_tokens == 9
    for command in ("drafts s 4", "verifier gpu engine=vllm k=2 class=d", "lost cpu", "opened s", "verdict s 4"):
        router.play(command)
    assert router.draft_requests["s"][1].max_draft_tokens == 2


def test_drafts_that_were_not_verified_do_not_count_as_rejected():
    costs = StepCosts(lambda rows: 0.01 + 0.001 * rows)
    fresh, pricing = RequestPricing(DrafterStats()), RequestPricing(DrafterStats())
    for length in range(4):  # as after repeated preemptions: each draft starts with the token that is then committed
        pricing.with_confidences(Proposal((1, 2, 3)), [1] * length)
        pricing.observe(wait_s=0.001, verified=0, accepted=0)
    assert pricing.draft_length(7, costs.plain) >= fresh.draft_length(7, costs.plain) > 1
