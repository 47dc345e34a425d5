"""Reads the headers of GGUF files on the Hugging Face hub, without downloading their weights."""

import time
from collections.abc import Mapping
from pathlib import Path

import huggingface_hub as hf  # imports its submodules on first use

from paceline.common.types.errors import Unavailable
from paceline.engine.loader.gguf.header import Header, join_shards, parse_prefix
from paceline.engine.loader.hub.client import connected
from paceline.engine.loader.hub.ids import HubId

# A header does not state its length. It takes up to 16 MiB with a vocabulary, and a few KiB in later shards.
_PREFIX_BYTES = (1 << 18, 1 << 23, 1 << 24, 1 << 26)
_TIMEOUT_S = 120.0  # for all shards


def fetch_header(hub_id: HubId, commit: str, sizes: Mapping[str, int]) -> Header | None:
    """Return the header of the shards that have these sizes, or None if the hub does not deliver it in ranges.

    Raises InvalidRequest as ``read_header`` does.
    """
    deadline = time.monotonic() + _TIMEOUT_S
    shards = {}
    for name in sorted(sizes):
        url = hf.hf_hub_url(hub_id.repository, name, revision=commit)
        try:
            shards[Path(name)] = _fetch_shard(hub_id, url, Path(name), sizes[name], deadline)
        except Unavailable:  # the download has retries, and explains a failure that lasts
            return None
    return join_shards(shards)


def _fetch_shard(hub_id: HubId, url: str, name: Path, file_bytes: int, deadline: float) -> Header:
    prefix = b""
    for length in _PREFIX_BYTES:
        with connected(hub_id):
            prefix += _fetch_range(url, len(prefix), min(length, file_bytes), deadline)
        if header := parse_prefix(prefix, name, file_bytes):
            return header
    raise Unavailable(f"The header of {name} is too long to check in advance.")


def _fetch_range(url: str, start: int, stop: int, deadline: float) -> bytes:
    from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]  # noqa: PLC0415  # slow to import

    span = f"{start}-{stop - 1}"
    headers = build_hf_headers() | {"Range": f"bytes={span}", "Accept-Encoding": "identity"}
    content = bytearray()
    with hf.get_session().stream("GET", url, headers=headers) as response:
        # A server without ranges sends the whole file, which is left unread.
        if response.headers.get("Content-Range", "").startswith(f"bytes {span}/"):
            for chunk in response.iter_bytes():
                content += chunk
                if len(content) > stop - start or time.monotonic() > deadline:
                    break
    if len(content) != stop - start:
        raise Unavailable(f"The hub did not send bytes {span} of the file.")
    return bytes(content)
