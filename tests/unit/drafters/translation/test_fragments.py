"""A draft does not end inside what the target writes as one token."""

import pytest
from paceline.common.types.messages import Proposal
from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.fragments import FragmentRates
from paceline.drafters.translation.translator import Translator
from paceline.speculation.length import LengthPolicy
from paceline.speculation.pricing import Prices
from paceline.speculation.requests import DraftRequest

from tests.unit.draft.draft_kit import session
from tests.unit.drafters.translation.kit import propose, reciting, tokenizer_files

SHARED = " we can go"
FRAGMENTS = " zwi"
TARGET_ONLY = " zwiq"


@pytest.fixture(scope="module")
def translator():
    draft_files = tokenizer_files("gpt2", corpus=SHARED + FRAGMENTS)
    return Translator(draft_files, tokenizer_files("llama3", corpus=SHARED + FRAGMENTS + TARGET_ONLY))


@pytest.mark.parametrize(("word", "num_steps"), [(TARGET_ONLY, 2), (" can", 1)])
def test_one_draft_token_takes_as_many_steps_as_the_word_needs(translator, word, num_steps):
    text = (SHARED + TARGET_ONLY + word + SHARED).encode()
    engine = reciting(translator.draft, text, strict=True)
    drafter = TranslatingDrafter(engine, translator)
    prompt = (SHARED + TARGET_ONLY).encode()
    state = session(tokens=translator.target.encode(prompt))
    drafter.open(state)
    assert propose(drafter, state, 1).tokens == (translator.target.ids[word.encode()],)
    assert engine.rows == len(translator.draft.encode(prompt)) + num_steps - 1


def test_a_new_piece_gets_the_rate_of_similar_ones_until_it_has_been_seen(translator):
    ids = translator.target.ids
    rates = FragmentRates(translator)
    assert rates.probability(ids[b" can"]) < 0.1
    rates.observe([ids[TARGET_ONLY.encode()]])
    assert rates.probability(ids[FRAGMENTS.encode()]) > 0.6
    assert rates.probability(ids[b" can"]) > 0.3
    rates.observe([ids[b" can"]] * 3)
    assert rates.probability(ids[b" can"]) < 0.1


def test_a_likely_fragment_is_worth_a_step_but_not_a_row():
    length = LengthPolicy().new_session(session(tokens=[1]))
    length.begin(DraftRequest("session", 1, 4, prices=Prices(1.0, (0.3, 1.0))))  # a second row never pays
    length.add(5, 0.9)
    proposal = Proposal((5,), "model", "draft")
    assert length.next_token_value_s() == 0
    assert length.trim(proposal).tokens == (5,)
    assert length.next_token_value_s(fragment_probability=0.8) > 0.3
    assert length.trim(proposal, fragment_probability=0.8).tokens == ()
