"""A turn derives only what is new in it, and gets the values that a first request would."""

import hashlib
import random
from dataclasses import replace

import pytest
from paceline.common.types.images import ImageSpan
from paceline.common.types.prefix_memo import RUN_TOKENS, PrefixMemo
from paceline.engine.kv_cache.block_layout import BlockLayout, LayerGroup, Part
from paceline.engine.kv_cache.prefix import hash_pages, hash_prompt
from paceline.router.placement.affinity import prefix_hashes
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.tiers.chain import Chain

from tests.unit.verifier.verifier_kit import opening

BLOCK = 64
TEXT = list(range(5 * RUN_TOKENS + 100))


def count_derived(memo, tokens, scope=b"a", lookahead=0):
    """Return how many tokens' blocks it had to compute."""
    prefixes = [tokens[: end + lookahead] for end in range(BLOCK, len(tokens) - lookahead + 1, BLOCK)]
    computed = []

    def compute_rest(known):
        computed.extend(prefixes[len(known) :])
        return computed

    assert memo.derive(scope, tokens, compute_rest, block_tokens=BLOCK, lookahead=lookahead) == prefixes
    return BLOCK * len(computed)


def variants(seed):
    """Yield texts that continue, shorten or edit each other, often at the end of a run."""
    rng, tokens = random.Random(seed), TEXT
    for _ in range(25):
        end = rng.randrange(len(tokens) // RUN_TOKENS + 1) * RUN_TOKENS + rng.choice((0, 1, 2, 300))
        tokens = tokens[:end] + rng.choices(range(3), k=rng.choice((1, 2, 700)))
        yield tokens


def test_a_further_turn_computes_from_its_last_known_run_and_another_scope_everything():
    memo = PrefixMemo()
    assert count_derived(memo, TEXT[: 3 * RUN_TOKENS + 100]) == 3 * RUN_TOKENS + BLOCK
    assert count_derived(memo, TEXT) == 2 * RUN_TOKENS + BLOCK
    assert count_derived(memo, TEXT) == BLOCK
    assert count_derived(memo, TEXT, scope=b"b") == 5 * RUN_TOKENS + BLOCK


def test_a_full_memo_forgets_the_end_of_the_oldest_text():
    memo = PrefixMemo(max_runs=6)
    count_derived(memo, TEXT)
    count_derived(memo, TEXT[1 : 2 * RUN_TOKENS + 1])
    assert count_derived(memo, TEXT) == RUN_TOKENS + BLOCK


@pytest.mark.parametrize("lookahead", [0, 1, 2])
def test_related_texts_get_their_own_values(lookahead):
    memo = PrefixMemo()
    assert sum(count_derived(memo, tokens, lookahead=lookahead) < len(tokens) / 2 for tokens in variants(1)) > 3


def test_page_hashes_do_not_depend_on_earlier_prompts():
    for tokens in variants(2):
        for page in (16, 48):
            assert hash_prompt(b"salt", tuple(tokens), page) == tuple(hash_pages(b"salt", tokens, page=page))


def test_routers_agree_on_a_prefix_whatever_each_has_seen():
    prefix_hashes("tenant", tuple(TEXT[: 2 * RUN_TOKENS]))
    digest = hashlib.sha256(b"".join(prefix_hashes("tenant", tuple(TEXT)))).hexdigest()
    assert digest[:16] == "3cc0bf7412c1d356"  # as release 0.6.0 computes it


@pytest.mark.parametrize("lookahead", [0, 1])
def test_a_prompt_has_the_keys_of_a_text_that_grew_to_it(lookahead):
    groups = LayerGroup(16, 100), LayerGroup(48, 100), LayerGroup(48, 100, reach=1)
    parts = (Part("a", 100),), (Part("b", 100), Part("features", 10, is_optional=True)), (Part("c", 100),)
    layout = BlockLayout(groups, parts, alignment=48, hash_tokens=16, lookahead=lookahead)
    for number, tokens in enumerate(variants(3)):
        images = (ImageSpan(bytes([number % 2] * 32), 0, 1),) if number % 3 else ()
        own_layout = replace(layout, digest=b"%d" % (number % 5 == 0))
        whole, grown = (Chain(own_layout, SessionLedger(opening(tokens=tokens, images=images))) for _ in range(2))
        whole.update()
        del grown.ledger.tokens[50:]
        grown.update()
        grown.ledger.tokens += tokens[50:]
        grown.update()
        assert whole.full_blocks(0, whole.end) == grown.full_blocks(0, grown.end)
        assert whole.checkpoint(whole.end) == grown.checkpoint(grown.end)
