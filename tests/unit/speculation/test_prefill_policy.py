"""What the decision to prefill learns from earlier drafts. Times are near those of a 4-bit 3B target on a CPU."""

from dataclasses import dataclass

from paceline.common.types.messages import VerifierLoad
from paceline.common.types.params import SamplingParams
from paceline.speculation.prefill_policy import PrefillPolicy
from paceline.speculation.pricing import Prices
from paceline.speculation.requests import DraftRequest

LOAD = VerifierLoad(1, 110_000, shares_processor=True, prefill_wait_us=1_000_000)
SAMPLING = SamplingParams(max_tokens=400)


@dataclass
class Text:
    session_id: str
    tokens: list[int]
    prompt_len: int = 100
    sampling: SamplingParams = SAMPLING

    def request(self):
        return DraftRequest(self.session_id, len(self.tokens), 4, prices=Prices(0.11, (0.025,)), load=LOAD)


def new_policy():
    return PrefillPolicy(lambda rows: 0.009 + 0.002 * rows, chunk_tokens=64)


def admits(policy, text):
    return policy.admits(text.request(), 100, far_behind=True)


def answer(policy, drafts):
    """Draft one token per round. Every committed token is 0."""
    text = Text("session", [0] * 100)
    policy.open(text)
    if admits(policy, text):
        for draft in drafts:
            policy.record_drafts(text.session_id, [draft])
            text.tokens.append(0)
            policy.begin_round(text.request())
    return text


def test_a_few_rejections_do_not_keep_the_model_from_catching_up_but_many_do():
    policy = new_policy()
    assert admits(policy, answer(policy, [1] * 6))
    assert not admits(policy, answer(policy, [1] * 60))


def test_one_hard_answer_does_not_deny_drafts_to_the_next_but_several_do():
    policy = new_policy()
    admitted = []
    for _ in range(6):
        policy.close(answer(policy, [0, 1, 1, 1, 1] * 60).session_id)
        admitted.append(admits(policy, answer(policy, [])))
    assert admitted[0]
    assert not admitted[-1]
