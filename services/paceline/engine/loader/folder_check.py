"""Checks a model folder without loading it."""

from pathlib import Path

from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json, weight_files
from paceline.engine.loader.checkpoint.weight_links import has_links
from paceline.engine.loader.tokenizer import tokenizer_files


def check_folder(folder: Path) -> None:
    """Raise InvalidRequest unless the files that every engine needs are there and whole."""
    from safetensors import SafetensorError, safe_open  # noqa: PLC0415  # a router lacks it

    read_json(folder / CONFIG)
    files = weight_files(folder)  # which checks any links
    for path in () if has_links(folder) else files:
        try:
            safe_open(path, "numpy")
        except (OSError, SafetensorError) as error:
            problem = f"{path} is damaged or unreadable: {reason_of(error)}"
            raise InvalidRequest("model", problem=problem, hint="download it again") from error
    tokenizer_files(folder)
