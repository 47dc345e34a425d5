"""Paged attention. The key and value caches have the shape [blocks, KV heads, block size, head size]."""

from itertools import pairwise

import torch


def store(key, value, key_cache, value_cache, slot_mapping, *_, **options):
    rows = torch.nonzero(slot_mapping >= 0).squeeze(1)
    blocks, offsets = slot_mapping[rows] // key_cache.shape[2], slot_mapping[rows] % key_cache.shape[2]
    for cache, new in ((key_cache, key), (value_cache, value)):
        is_fp8 = cache.dtype == torch.uint8
        cache[blocks, :, offsets] = new[rows].to(torch.float8_e4m3fn).view(torch.uint8) if is_fp8 else new[rows]


def install():
    """vLLM's own kernel for an FP8 cache needs AVX-512. This one takes any processor, and scales of 1."""
    from vllm.v1.attention.backends import cpu_attn

    cpu_attn.CPUAttentionBackend.supports_kv_cache_dtype = classmethod(lambda cls, dtype: True)
    cpu_attn._get_attn_isa = lambda *arguments: "vec"


def attend(*, query, key_cache, value_cache, output, query_start_loc, seq_lens, scale, block_table, **options):
    assert not options["softcap"], options
    assert options["alibi_slopes"] is None, options
    assert options["s_aux"] is None, options
    block_size = key_cache.shape[2]
    for (start, end), seq_len, table_row in zip(
        pairwise(query_start_loc.tolist()), seq_lens.tolist(), block_table, strict=False
    ):
        blocks = table_row[: -(-seq_len // block_size)].long()
        keys, values = (cache[blocks].transpose(0, 1).flatten(1, 2)[:, :seq_len] for cache in (key_cache, value_cache))
        if keys.dtype == torch.uint8:
            keys, values = (rows.view(torch.float8_e4m3fn).to(query.dtype) for rows in (keys, values))
        visible = torch.ones(end - start, seq_len, dtype=torch.bool).tril(seq_len - (end - start))
        visible |= not options["causal"]
        if (window := options["sliding_window"]) > 0:
            visible = visible.triu(seq_len - (end - start) - window + 1)
        output[start:end] = torch.nn.functional.scaled_dot_product_attention(
            query[start:end].transpose(0, 1), keys, values, visible, scale=scale, enable_gqa=True
        ).transpose(0, 1)


def attend_to_latents(output, query, cache, scale, block_table, seq_lens):  # noqa: PLR0917  # vLLM's signature
    """MLA decode of one row per request. The cache is [blocks, block size, latent + RoPE]; values are the latents."""
    for row, seq_len in enumerate(seq_lens.tolist()):
        keys = cache[block_table[row, : -(-seq_len // cache.shape[1])].long()].flatten(0, 1)[:seq_len]
        output[row] = torch.softmax(query[row] @ keys.T * scale, dim=-1) @ keys[:, : output.shape[-1]]
