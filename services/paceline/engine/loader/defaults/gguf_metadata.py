"""Reads the settings of a model's GGUF file that its converted folder lacks, whichever release made that."""

from functools import lru_cache
from pathlib import Path

from paceline.engine.loader.checkpoint.weight_links import has_links, read_links
from paceline.engine.loader.gguf.files import gguf_shards
from paceline.engine.loader.gguf.header import Metadata, read_header
from paceline.engine.loader.resolver import LocalModel

_PER_TOKEN_KEYS = {f"tokenizer.ggml.{name}" for name in ("tokens", "token_type", "scores", "merges")}


def small_metadata(model: LocalModel) -> Metadata:
    """Return the file's metadata without the vocabulary. It is empty for a model in another format."""
    path = model.gguf
    if path is None and has_links(model.folder):
        path = Path(read_links(model.folder).sources[0].path)
    return {} if path is None else _read(path, model.folder)


@lru_cache(maxsize=4)  # parsing a large vocabulary is slow
def _read(path: Path, _converted: Path) -> Metadata:
    """The converted folder is part of the cache's key, because it changes whenever the file does."""
    metadata = read_header(gguf_shards(path)).metadata
    return {key: value for key, value in metadata.items() if key not in _PER_TOKEN_KEYS}
