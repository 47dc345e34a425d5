"""Recognises GGUF files, and finds the ones that make up a model in a folder or repository."""

import os
import posixpath
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.checkpoint.model_files import GGUF_SHARD
from paceline.engine.loader.gguf.header import MAGIC, Metadata, read_header

_SUFFIX = ".gguf"
# Without a tag: the usual choice, its nearest equivalents, larger types, then smaller ones, and unquantised files last.
_PREFERRED_TAGS = (
    "Q4_K_M", "Q4_K", "Q4_K_XL", "Q4_K_L", "Q4_K_S", "IQ4_XS", "IQ4_NL", "Q4_0", "Q4_1", "MXFP4", "MXFP4_MOE",
    "Q5_K_M", "Q5_K_S", "Q5_0", "Q5_1", "Q6_K", "Q8_0", "Q3_K_L", "Q3_K_M", "Q3_K_S", "BF16", "F16", "FP16", "F32",
)  # fmt: skip
# Vision encoders, calibration data and speculation heads, which are published beside a model.
_COMPANION = re.compile(
    r"mmproj|(?:^|/)imatrix|\.imatrix$|(?:^|/)(?:mtp|eagle3|dflash|dspark)(?:[-_./]|$)", re.IGNORECASE
)
# Marks another build of the same model and quantisation.
_VARIANT = re.compile(r"(?<![a-z0-9])(?:ud|mtp)[-_.]", re.IGNORECASE)
_UNFINISHED = (".part", "-partial", ".incomplete", ".crdownload", ".downloadInProgress", ".tmp")
_MAX_DEPTH = 3  # LM Studio keeps publisher/model/file


def has_suffix(name: str) -> bool:
    return name.lower().endswith(_SUFFIX)


def is_gguf(path: Path) -> bool:
    """The suffix counts as well as the magic number, so that a damaged file is reported as one."""
    if not os.path.isfile(path):  # unlike Path.is_file, never raises for an invalid path
        return False
    try:
        with path.open("rb") as file:
            return has_suffix(path.name) or file.read(len(MAGIC)) == MAGIC
    except OSError:
        return has_suffix(path.name)


def model_stem(name: str) -> str:
    """Return a file's name without the suffix and the shard's number."""
    if shard := GGUF_SHARD.fullmatch(name):
        return shard[1]
    return name[: -len(_SUFFIX)] if has_suffix(name) else name


def declared_name(path: Path) -> str:
    """Return the model's name from a file's header, with hyphens for spaces. Empty if it has none."""
    return "-".join(str(_metadata(path).get("general.name", "")).split())


def base_repository(path: Path) -> str:
    """Return the Hugging Face id that a file's header gives for the model that it was converted from, if any."""
    url = str(_metadata(path).get("general.base_model.0.repo_url", ""))
    match = re.fullmatch(r"https://huggingface\.co/([\w.-]+/[\w.-]+)/?", url, re.ASCII)
    return match[1] if match else ""


def gguf_shards(path: Path) -> list[Path]:
    """Return all shards of a GGUF model, given any of them. Raises InvalidRequest if one is missing."""
    if path.is_symlink() and not GGUF_SHARD.fullmatch(path.name):  # the other shards are next to the link's target
        path = path.resolve()
    split = GGUF_SHARD.fullmatch(path.name)
    if split is None:
        return [path]
    count = int(split[3])
    files = [path.with_name(f"{split[1]}-{number:05}-of-{count:05}.gguf") for number in range(1, count + 1)]
    if path not in files:
        return [path]
    for file in files:
        if not file.is_file():
            problem = f"{file.name} is missing"
            raise InvalidRequest("model", problem=problem, hint=f"put all {count} files of {split[1]} in one folder")
    return files


def group_models(files: Iterable[str]) -> dict[str, list[str]]:
    """Group GGUF files by their model's stem. A model that exists both whole and in shards is taken whole."""
    models: dict[str, list[str]] = {}
    for name in sorted(filter(has_suffix, files)):
        models.setdefault(model_stem(name), []).append(name)
    return {stem: [stem + _SUFFIX] if stem + _SUFFIX in names else names for stem, names in models.items()}


def select(stems: Collection[str], tag: str | None) -> list[str]:
    """Return the models that fit a tag best: several if it is ambiguous.

    A tag is a file, a subfolder, or a part of a file's name such as its quantisation.
    """
    models = _without_companions(stems)
    if tag is None:
        return next(filter(None, (_containing(models, preferred) for preferred in _PREFERRED_TAGS)), models)
    wanted = model_stem(tag).lower()
    exact = [stem for stem in stems if stem.lower() == wanted]
    exact = exact or [stem for stem in stems if posixpath.basename(stem).lower() == wanted]
    if exact or has_suffix(tag):
        return exact
    in_subfolder = [stem for stem in models if stem.lower().startswith(f"{wanted}/")]
    return select(in_subfolder, None) or _containing(models, tag)


def shortest_tags(stems: Collection[str]) -> list[str]:
    """Return a tag for each model: its quantisation, or its whole name if that would select another."""
    endings = {stem: re.split(r"[-./]", stem)[-1] for stem in _without_companions(stems)}
    return sorted(ending if select(stems, ending) == [stem] else stem for stem, ending in endings.items())


def find_models(folder: Path) -> list[Path]:
    """Return the first file of each GGUF model in a folder, or else in its nearest subfolders that have any."""
    for depth in range(1, _MAX_DEPTH + 1):
        paths = [path for path in folder.glob("/".join(["[!.]*"] * depth)) if os.path.isfile(path)]
        names = [path.relative_to(folder).as_posix() for path in paths]
        models = group_models(names)
        if depth == 1:  # deeper down, opening every file would take too long
            others = (name for name in names if not has_suffix(name) and not name.endswith(_UNFINISHED))
            models |= {name: [name] for name in others if is_gguf(folder / name)}
        files = [folder / models[stem][0] for stem in _without_companions(models)]
        files = list({file.resolve(): file for file in files}.values())  # a link and its target are one model
        if len(files) > 1:
            files = [file for file in files if not _declares_companion(file)]
        if files:
            return sorted(files)
    return []


def _without_companions(stems: Iterable[str]) -> list[str]:
    return [stem for stem in stems if not _COMPANION.search(stem)]


def _containing(stems: Collection[str], tag: str) -> list[str]:
    """Return the names that end in a tag, or else those that have it in the middle."""
    for end in ("$", "[-./]"):
        pattern = re.compile(rf"(?:^|[-_./]){re.escape(tag)}{end}", re.IGNORECASE)
        if matches := list(filter(pattern.search, stems)):
            return [stem for stem in matches if not _VARIANT.search(stem) or _VARIANT.sub("", stem) not in matches]
    return []


def _declares_companion(path: Path) -> bool:
    metadata = _metadata(path)
    return bool(metadata.get("general.type", "model") != "model" or metadata.get("general.architecture") == "clip")


def _metadata(path: Path) -> Metadata:
    try:
        return read_header(gguf_shards(path)).metadata
    except InvalidRequest:  # loading the file reports it
        return {}
