"""Spares vLLM hashing a prompt again: for its request after its lookup, and for a conversation's next turn."""

from collections.abc import Callable, Sequence
from functools import partial

from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from paceline.common.types.prefix_memo import PrefixMemo

Hasher = Callable[[Request], list[bytes]]  # returns the block hashes that a request lacks


def remember_block_hashes(core: EngineCore) -> None:
    if (hasher := core.request_block_hasher) is not None:
        pool = core.scheduler.kv_cache_manager.block_pool
        core.request_block_hasher = RememberingHasher(hasher, pool.hash_block_size, pool.num_hash_lookahead_tokens)


class RememberingHasher:
    """A ``Hasher`` with the results of vLLM's own. ``lookahead`` is how many tokens after its block a hash covers."""

    def __init__(self, hasher: Hasher, block_tokens: int, lookahead: int) -> None:
        self._hasher = hasher
        self._derive = partial(PrefixMemo[bytes]().derive, block_tokens=block_tokens, lookahead=lookahead)

    def __call__(self, request: Request) -> list[bytes]:
        is_new = not (request.block_hashes or request.num_output_tokens)
        if not is_new or request.mm_features:  # an image's tokens do not identify it
            return self._hasher(request)
        return self._derive(request.cache_salt.encode(), request.prompt_token_ids, partial(self._hash_rest, request))

    def _hash_rest(self, request: Request, known: Sequence[bytes]) -> list[bytes]:
        """vLLM continues from the request's own hashes, and then adds whatever the hasher returns."""
        request.block_hashes += known
        rest = self._hasher(request)
        request.block_hashes.clear()
        return rest
