"""The output of the scripted target model without speculation."""

from tests.unit.verifier.verifier_kit import VOCAB, opening, plain

S1 = opening()
EXPECTED = plain(S1)[0]  # what the target writes alone
WRONG = tuple((token + 1) % VOCAB for token in EXPECTED)
