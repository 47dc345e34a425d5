"""The options that keep a model's image processor within a number of tokens, on either engine."""

import hashlib
import json
from pathlib import Path
from typing import Any

from paceline.common.types.images import ImageSupport, max_pixels_for
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json

TURNED_OFF = "verifier.images.max_tokens is 0"
_PROCESSOR_FILE = "processor_config.json"
_IMAGE_PROCESSOR_FILE = "preprocessor_config.json"
_QWEN_SIZE = {"shortest_edge": 56 * 56, "longest_edge": 28 * 28 * 1280}  # its processor's defaults, in pixels
_TILE_SEPARATORS = 4  # tokens around a tile, at most


def processor_settings(folder: Path) -> dict[str, Any]:
    """Return the image processor's settings, which are empty if the model has none."""
    nested = _read_if_present(folder / _PROCESSOR_FILE).get("image_processor")
    return nested if isinstance(nested, dict) else _read_if_present(folder / _IMAGE_PROCESSOR_FILE)


def processor_options(folder: Path, max_tokens: int) -> dict[str, Any]:
    """These families enlarge small images, so scaling an image down beforehand would not limit its tokens."""
    settings, config = processor_settings(folder), read_json(folder / CONFIG)
    kind = str(settings.get("image_processor_type"))
    if kind.startswith("Qwen2VL"):
        return _limit_patches(settings, max_tokens)
    if kind.startswith(("Idefics3", "SmolVLM")):
        return _limit_tiles(settings, config, max_tokens)
    return {}


def describe_support(folder: Path, max_tokens: int, *facts: object) -> ImageSupport:
    """``facts`` are whatever else determines an image's embeddings."""
    described = json.dumps([processor_settings(folder), max_tokens, *facts], sort_keys=True, default=str)
    return ImageSupport(max_tokens, max_pixels_for(max_tokens), hashlib.sha256(described.encode()).hexdigest()[:16])


def _limit_patches(settings: dict[str, Any], max_tokens: int) -> dict[str, Any]:
    size = _QWEN_SIZE | (settings.get("size") or {})
    token_pixels = (settings.get("patch_size", 14) * settings.get("merge_size", 2)) ** 2
    most = min(settings.get("max_pixels") or size["longest_edge"], max(1, max_tokens - 2) * token_pixels)
    least = min(settings.get("min_pixels") or size["shortest_edge"], most // 4)  # enlarging rounds both sides up
    return {"size": {"shortest_edge": max(1, least), "longest_edge": most}}


def _limit_tiles(settings: dict[str, Any], config: dict[str, Any], max_tokens: int) -> dict[str, Any]:
    """An image becomes a grid of tiles, and one more that shows all of it."""
    tile_pixels = settings["max_image_size"]["longest_edge"]
    tile_side = tile_pixels // config["vision_config"]["patch_size"] // config.get("scale_factor", 2)
    num_tiles = max_tokens // (tile_side**2 + _TILE_SEPARATORS)
    tiles_per_side = max(1, int(max(0, num_tiles - 1) ** 0.5))
    return {"size": {"longest_edge": min(settings["size"]["longest_edge"], tiles_per_side * tile_pixels)}}


def _read_if_present(path: Path) -> dict[str, Any]:
    return read_json(path) if path.is_file() else {}
