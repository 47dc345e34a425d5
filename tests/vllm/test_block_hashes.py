"""A remembered prompt gets the block hashes that vLLM would compute."""

from unittest.mock import Mock

import pytest
from paceline.common.types.prefix_memo import RUN_TOKENS
from paceline.vllm_adapter.block_hashes import RememberingHasher
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request

pytestmark = pytest.mark.quick

PAGE = 16
TEXT = list(range(3 * RUN_TOKENS + 40))


def hashes(hasher, tokens, salt="a", image=""):
    images = [MultiModalFeatureSpec(None, "image", image, PlaceholderRange(5, 20))] if image else None
    request = Request("name", tokens, SamplingParams(), None, mm_features=images, cache_salt=salt, block_hasher=hasher)
    request.append_output_token_ids([7] * 2 * PAGE)
    return request.block_hashes


@pytest.mark.parametrize("lookahead", [0, 1])
def test_a_prompt_is_hashed_once_and_as_vllm_does(lookahead):
    init_none_hash(sha256)
    counted = Mock(wraps=sha256)
    own = get_request_block_hasher(PAGE, sha256, lookahead)
    hasher = RememberingHasher(get_request_block_hasher(PAGE, counted, lookahead), PAGE, lookahead)
    edited = [*TEXT[:RUN_TOKENS], 0, *TEXT[RUN_TOKENS + 1 :]]
    for case in ([TEXT[:-600]], [TEXT], [edited], [TEXT[:3]], [TEXT, "b"], [TEXT, "a", "cat"], [TEXT, "a", "dog"]):
        assert hashes(hasher, *case) == hashes(own, *case)
    counted.reset_mock()
    assert hashes(hasher, TEXT) == hashes(own, TEXT)
    assert counted.call_count == 4  # two pages after the last run, and two of output
