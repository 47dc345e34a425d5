"""Continues a head's drafts on the device, with what followed the same tokens earlier in the request's own text.

A continuation loses nothing when it is wrong, unlike a lookup that takes the head's place. Nothing here synchronises
with the host, or imports vLLM.
"""

import torch
from torch import Tensor

MAX_MATCH_TOKENS = 16
MAX_SEARCHED_TOKENS = 1 << 20  # of all requests in a step, which bounds the time and about 60 MB of memory


def search_length(longest_text: int, num_requests: int) -> int:
    """Return how many of each request's latest tokens to search."""
    return MAX_MATCH_TOKENS + min(longest_text, MAX_SEARCHED_TOKENS // num_requests)


def latest_tokens(texts: Tensor, slots: Tensor, text_lens: Tensor, length: int) -> Tensor:
    """Return [requests, length]. A shorter text is padded with its first token."""
    positions = text_lens + torch.arange(-length, 0, device=slots.device)
    return texts[slots, positions.clamp_(min=0)]


def continuations(latest: Tensor, drafts: Tensor, num_drafts: Tensor) -> Tensor:
    """Return each row's tokens after its drafts, in the columns that follow them. The other columns are arbitrary.

    They follow the latest of the longest matches. A copy that reaches the end of the drafts repeats.

    Args:
        latest: [requests, length]
        drafts: [requests, width]
        num_drafts: [requests, 1]
    """
    length, device = latest.shape[1], latest.device
    tokens = torch.cat([latest, drafts.to(latest.dtype)], dim=1)
    ends = length + num_drafts
    suffixes = tokens.gather(1, ends + torch.arange(-MAX_MATCH_TOKENS, 0, device=device))
    differs = latest.unfold(1, length - MAX_MATCH_TOKENS, 1)[:, :MAX_MATCH_TOKENS] != suffixes[:, :, None]
    ranks = torch.arange(1, MAX_MATCH_TOKENS + 1, dtype=torch.uint8, device=device)
    num_unmatched = (differs * ranks[:, None]).amax(1)  # up to each candidate's last difference
    starts = length - 1 - num_unmatched.flip(1).argmin(1, keepdim=True)
    offsets = torch.arange(drafts.shape[1], device=device) - num_drafts
    return tokens.gather(1, starts + offsets % (ends - starts))
