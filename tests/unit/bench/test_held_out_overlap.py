"""No held-out conversation resembles a prompt that a draft was trained or tuned on."""

import pytest

from bench.everyday.overlap import MAX_SIMILARITY, seen_prompts
from bench.everyday.workload import HELD_OUT, KINDS


@pytest.fixture(scope="module")
def corpus():
    return seen_prompts()


@pytest.mark.parametrize("conversation", [*HELD_OUT, *KINDS], ids=lambda conversation: conversation.name)
def test_a_held_out_conversation_resembles_no_other_prompt(corpus, conversation):
    assert not corpus.resembling(conversation), "replace the conversation, or do not train on that prompt"


@pytest.mark.parametrize(
    "reworded",
    [
        "The neighbour upstairs is practising cello early every morning. How can I mention it without a feud?",
        "Mi casero no me ha devuelto la fianza del piso que dejé. ¿Qué hago?",
        "奶奶刚开始用智能手机，周末我该先教她哪些功能",
    ],
    ids=["English", "Spanish", "Chinese"],
)
def test_a_reworded_tuning_prompt_is_found(corpus, reworded):
    assert corpus.nearest(reworded)[0] > MAX_SIMILARITY
