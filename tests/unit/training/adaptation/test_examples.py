import math
import random

import pytest
from paceline.drafters.translation.spelling import Spelling
from paceline.training.adaptation.examples import ExampleBuilder, Span

from tests.unit.drafters.translation.kit import KINDS, random_text, tokenizer_files
from tests.unit.training.adaptation.kit import completion

WORDS = tokenizer_files("gpt2", corpus="cat\ncar\ncow\ndog")
BYTES = tokenizer_files("gpt2", merges=0)


def labels_of(draft_files, sampled, probabilities):
    target, draft = Spelling(WORDS), Spelling(draft_files)
    answer = completion(
        target.encode(b"x"),
        [target.ids[sampled]],
        top_ids=[[target.ids[word] for word in probabilities]],
        top_logprobs=[[math.log(value) for value in probabilities.values()]],
    )
    example = ExampleBuilder(draft_files, WORDS).build(answer)
    rows = zip(example.label_ids.tolist(), example.label_probabilities.tolist(), strict=True)
    return [{draft.pieces[token]: round(p, 3) for token, p in zip(*row, strict=True) if p} for row in rows]


def test_a_shared_vocabulary_gets_the_targets_distribution():
    assert labels_of(WORDS, b"cat", {b"dog": 0.6, b"cat": 0.2}) == [{b"dog": 0.75, b"cat": 0.25}]


def test_another_vocabulary_gets_the_distribution_given_the_bytes_so_far():
    labels = labels_of(BYTES, b"cat", {b"cat": 0.3, b"car": 0.1, b"cow": 0.4, b"dog": 0.2})
    assert labels == [{b"c": 0.8, b"d": 0.2}, {b"a": 0.5, b"o": 0.5}, {b"t": 0.75, b"r": 0.25}]


def test_a_token_outside_the_recorded_ones_is_its_own_label():
    assert labels_of(WORDS, b"cat", {b"dog": 0.6}) == [{b"cat": 1.0}]


def test_a_draft_token_spans_all_target_tokens_that_it_spells():
    example = ExampleBuilder(WORDS, BYTES).build(completion([1], Spelling(BYTES).encode(b"cat\ndog")))
    assert example.spans == [Span(0, 2, True), Span(3, 3, True), Span(4, 6, True)]


@pytest.mark.parametrize("draft_kind", KINDS)
@pytest.mark.parametrize("target_kind", KINDS)
def test_an_example_spells_the_answer_and_ends_the_turn(draft_kind, target_kind):
    draft_files = tokenizer_files(draft_kind, 1)
    target_files = tokenizer_files(target_kind, 2, special=("<s>", "</s>"))
    target = Spelling(target_files)
    text = random_text(random.Random(0), 60).encode()
    tokens = [*target.encode(text), *target.eos]
    example = ExampleBuilder(draft_files, target_files).build(completion(target.encode(b"the cat"), tokens))
    assert Spelling(draft_files).spell(example.answer) == text + b"<|im_end|>"
    assert example.label_ids.flatten().tolist() == example.answer
    assert example.num_target_tokens == len(tokens)


def test_an_example_fits_the_draft_models_context():
    example = ExampleBuilder(BYTES, BYTES, 64).build(completion(range(200), range(100)))
    assert len(example.prompt) + len(example.answer) == 64
    assert (example.prompt[0], example.prompt[-1], example.answer[0]) == (0, 199, 0)


def test_a_token_that_the_draft_model_lacks_gives_no_example():
    assert ExampleBuilder(BYTES, BYTES).build(completion([1], [5000])) is None
