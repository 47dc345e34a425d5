"""Resolves model names to local folders. The CLI uses this module, so it imports neither torch nor transformers."""

import hashlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.loader import ollama
from paceline.engine.loader.cache_folder import cache_entry, cache_root, cached_digest, ensure_built, state_key
from paceline.engine.loader.checkpoint.adapter import AdapterConfig, read_adapter
from paceline.engine.loader.checkpoint.model_files import (
    BLOCK_FORMATS,
    CONFIG,
    EARLIER_BLOCK_TYPES,
    GROWTH_BYTES,
    metadata_files,
    pickled_files,
    read_json,
    stored_bytes,
)
from paceline.engine.loader.checkpoint.weight_links import has_links, read_links
from paceline.engine.loader.gguf import checks as gguf_checks
from paceline.engine.loader.gguf.files import gguf_shards
from paceline.engine.loader.hub import download as hub
from paceline.engine.loader.hub.ids import HubId
from paceline.engine.loader.names import DEMO, DEMO_REPOSITORY, DEMO_REVISION, ModelName, adapter_folder, parse
from paceline.engine.loader.overrides import NO_OVERRIDES, Overrides
from paceline.engine.loader.subprocesses import run_reader

Progress = Callable[[str], None]

DEMO_SAMPLING = {"temperature": 0.2, "top_p": 0.9}  # recommended by the authors, but not in the model's files

SOURCE_FILE = ".source"  # in a folder that was made here: the path of what it was made from

# Versions of convert.py's outputs. Changing one invalidates the cached conversions of that kind.
_CONVERSIONS = {"pickled": "3", "gguf": "5", "gguf-links": "2", "gguf-blocks-0.3": "4"}
_MIN_ANNOUNCED_GROWTH = 1.02


@dataclass(frozen=True, slots=True)
class LocalModel:
    folder: Path
    model_id: str
    layers: int | None = None
    sampling: Mapping[str, float] = field(default_factory=dict)  # defaults, used if the folder recommends none
    pending: hub.PendingWeights | None = None  # set if the weights have yet to be downloaded
    gguf: Path | None = None  # the file that the folder was converted from
    adapter: Path | None = None  # the draft adapter that the folder was merged from
    base: LocalModel | None = None  # that adapter's base model
    ollama_manifest: Path | None = None  # of the name that was given, since several may share one file
    overrides: Overrides = NO_OVERRIDES

    @property
    def is_block_quantised(self) -> bool:
        return bool(read_json(self.folder / CONFIG).get(BLOCK_FORMATS))


def resolve(name: str, progress: Progress | None = None) -> LocalModel:
    """Locate a model, downloading or converting it if necessary.

    Raises InvalidRequest for an invalid name or model, and Unavailable if it cannot be fetched now.
    """
    return fetch_weights(locate(name, progress), progress)


def locate(name: str, progress: Progress | None = None, *, memory_bytes: int | None = None) -> LocalModel:
    """Like ``resolve``, but leave the weights of a Hugging Face model pending, so that it can be checked first.

    A GGUF file has no separate configuration, so it is downloaded now, unless it is larger than ``memory_bytes``.
    """
    parsed = parse(name)
    sampling = DEMO_SAMPLING if parsed.base == DEMO else {}
    progress = progress or _ignore
    if (adapter := adapter_folder(name)) is not None:
        return _merged(parsed, adapter, progress)
    path, pending = _file_or_folder(parsed, progress, memory_bytes)
    if path.is_file():
        folder = _linked(path, progress)
        _announce_growth(path, folder, progress)
        manifest = ollama.manifest_of(path, parsed.base)
        return LocalModel(folder, parsed.model_id, parsed.layers, gguf=path, ollama_manifest=manifest)
    folder = path if pending else _with_safetensors(path, progress)
    return LocalModel(folder, parsed.model_id, parsed.layers, sampling, pending)


def tokenizer_folder(name: str, progress: Progress | None = None) -> Path:
    """Return a folder with a model's tokenizer. Unlike ``locate``, this needs no weights offline."""
    parsed = parse(name)
    if (path := parsed.local_path) and (path / "tokenizer.json").is_file():
        return path
    try:
        return locate(name, progress).folder
    except Unavailable:
        if parsed.hub_id and (cached := hub.cached_tokenizer(parsed.hub_id)):
            return cached
        raise


def _announce_growth(gguf: Path, folder: Path, progress: Progress) -> None:
    config = read_json(folder / CONFIG)
    if config.get("dtype") == "float32":  # an unquantised file of mixed types, which is served in --dtype
        return
    stored = sum(path.stat().st_size for path in gguf_shards(gguf))
    served = stored_bytes(folder) + config.get(GROWTH_BYTES, 0)
    if served > _MIN_ANNOUNCED_GROWTH * stored:
        sizes = f"from {format_bytes(stored)} to {format_bytes(served)}"
        progress(f"warning: {gguf.name} grows {sizes} in memory, because some of its tensors need a wider format")


def fetch_weights(model: LocalModel, progress: Progress | None = None) -> LocalModel:
    """Download any pending weights. Raises as ``resolve``."""
    if model.pending is None:
        return model
    progress = progress or _ignore
    return replace(model, folder=_with_safetensors(model.pending.download(progress), progress), pending=None)


def expanded(model: LocalModel, progress: Progress | None = None) -> LocalModel:
    """Return an unquantised safetensors copy of a GGUF model, as vLLM needs. Other models are returned as they are."""
    if has_links(model.folder):
        gguf = model.gguf or Path(read_links(model.folder).sources[0].path)
        return replace(model, folder=_converted("gguf", gguf, gguf_shards(gguf), progress or _ignore))
    if model.is_block_quantised:
        raise InvalidRequest("model", expected="the GGUF file that this folder was made from", got=str(model.folder))
    return model


def earlier_conversions(model: LocalModel) -> Iterator[LocalModel]:
    """Convert a GGUF model as earlier releases did, the latest first. Raises InvalidRequest if they could not."""
    types = read_json(model.folder / CONFIG).get(BLOCK_FORMATS, {}).values()
    if model.gguf is not None and not EARLIER_BLOCK_TYPES.issuperset(types):
        yield replace(model, folder=_converted("gguf-blocks-0.3", model.gguf, gguf_shards(model.gguf), _ignore))
    yield expanded(model)


def fetch(name: str, progress: Progress | None = None) -> Path:
    """Return a model's folder. Other programs can read it too, unless it links to a GGUF file's tensors."""
    model = resolve(name, progress)
    if model.gguf is None or model.is_block_quantised:
        return model.folder
    try:
        return expanded(model, progress).folder
    except InvalidRequest as error:  # such as a mixture of experts, which the native engine still serves
        (progress or _ignore)(f"warning: only Paceline can read this folder: {error.problem}")
        return model.folder


def check_local_gguf(name: str) -> None:
    """Raise InvalidRequest if the name is that of a GGUF file whose header shows that it cannot be served."""
    path = parse(name).local_path
    if path is not None and path.is_file():
        gguf_checks.check_header(gguf_shards(path))


def check_architecture(model: LocalModel, progress: Progress) -> None:
    """Raise InvalidRequest if the configuration shows that the native engine cannot run a model."""
    progress(f"checking the architecture of {model.model_id}")
    arguments = [str(model.folder), str(model.layers or "all")]
    run_reader("architecture", model.model_id, arguments)


def _ignore(line: str) -> None:
    pass


def _merged(name: ModelName, adapter: Path, progress: Progress) -> LocalModel:
    config = read_adapter(adapter)
    if adapter_folder(config.base) is not None:
        raise InvalidRequest(f"{adapter / CONFIG}: base", expected="a model, not another adapter", got=config.base)
    # A newer revision from the hub would not fit the adapter.
    is_repository = (hub_id := HubId.parse(config.base)) is not None and hub_id.repository == config.base
    cached = hub.complete_copy(config.base) if is_repository else None
    base = LocalModel(_with_safetensors(cached, progress), config.base) if cached else resolve(config.base, progress)

    def build(staging: Path) -> Path:
        progress(f"merging {name.model_id} into {base.model_id}, on its first load only")
        run_reader("loader.merge", adapter, [str(base.folder), str(adapter), str(staging / "model")])
        return with_source(staging / "model", adapter)

    folder = ensure_built(merged_folder(config), build, progress)
    return LocalModel(folder, name.model_id, name.layers or base.layers, base.sampling, adapter=adapter, base=base)


def merged_folder(adapter: AdapterConfig) -> Path:
    digest = hashlib.sha256(f"{adapter.base_fingerprint} {adapter.weights_sha256}".encode()).hexdigest()
    return cache_entry("models", f"merged-{digest[:32]}")


def _file_or_folder(
    name: ModelName, progress: Progress, memory_bytes: int | None
) -> tuple[Path, hub.PendingWeights | None]:
    """Return a model's GGUF file, or its folder and any weights that have yet to be downloaded."""
    if name.base == DEMO:
        return ensure_built(demo_folder(), lambda staging: _fetch_demo(staging, progress), progress), None
    source = name.source()
    if isinstance(source, HubId):
        return hub.locate(source, progress, memory_bytes=memory_bytes)
    if source.is_dir():
        gguf_checks.check_earlier_conversion(source, progress)
    return source, None


def demo_folder() -> Path:
    """Return the demo model's cache folder. Once it exists, the hub is never contacted for that model."""
    return cache_entry("models", f"{DEMO}-{DEMO_REVISION[:12]}")


def _fetch_demo(staging: Path, progress: Progress) -> Path:
    hub_id = HubId(DEMO_REPOSITORY, revision=DEMO_REVISION)
    folder, pending = hub.locate(hub_id, progress, local_dir=staging / "model")
    if pending is not None:
        pending.download(progress)
    shutil.rmtree(folder / ".cache", ignore_errors=True)  # the hub client's download metadata
    return folder


def _with_safetensors(folder: Path, progress: Progress) -> Path:
    """Return the folder, or a converted copy if its weights are pickled."""
    pickled = pickled_files(folder)
    return _converted("pickled", folder, [*pickled, *metadata_files(folder)], progress) if pickled else folder


def _linked(gguf: Path, progress: Progress) -> Path:
    """Return a folder that links to a GGUF file's tensors. It is cached until the file changes, and needs no hash."""
    files = gguf_shards(gguf)
    folder = cache_entry("models", f"gguf-links-{state_key(files, _CONVERSIONS['gguf-links'])[:32]}")
    if not folder.is_dir():
        gguf_checks.check_header(files)

    def build(staging: Path) -> Path:
        progress(f"indexing {gguf.name}, on its first load only")
        model, tokenizer = staging / "model", staging / "tokenizer"
        with ThreadPoolExecutor(1) as pool:  # the tokenizer is built while the other process imports transformers
            building = pool.submit(run_reader, "loader.gguf.tokenizer", gguf, [str(gguf), str(tokenizer)])
            convert("gguf-links", gguf, model)
            building.result()
        for path in tokenizer.iterdir():
            path.replace(model / path.name)
        return with_source(model, gguf)

    return ensure_built(folder, build, progress)


def _converted(kind: str, source: Path, files: list[Path], progress: Progress) -> Path:
    """Convert to safetensors. The result is cached under a hash of ``files``, which must be all the inputs."""

    def build(staging: Path) -> Path:
        progress(f"converting {source.name} to safetensors, on its first load only")
        convert(kind, source, staging / "model")
        return with_source(staging / "model", source)

    return ensure_built(cache_entry("models", f"{kind}-{_content_key(kind, source, files, progress)}"), build, progress)


def earlier_copies(gguf: Path, progress: Progress) -> list[Path]:
    """Return where 0.3.0 put its copies of a GGUF file."""
    key = _content_key("gguf-blocks-0.3", gguf, gguf_shards(gguf), progress)
    return [cache_root() / "models" / f"{kind}-{key}" for kind in ("gguf", "gguf-blocks")]


def _content_key(kind: str, source: Path, files: list[Path], progress: Progress) -> str:
    def hash_files() -> str:
        progress(f"hashing {source.name}")
        digest = hashlib.sha256(_CONVERSIONS[kind].encode())
        for file in files:
            with file.open("rb") as stream:
                digest.update(os.fsencode(file.name) + f" {hashlib.file_digest(stream, 'sha256').hexdigest()}".encode())
        return digest.hexdigest()

    return cached_digest(files, f"conversion {_CONVERSIONS[kind]} {[file.name for file in files]}", hash_files)[:32]


def with_source(folder: Path, source: Path) -> Path:
    """Record what a new folder was made from, for ``paceline models``."""
    (folder / SOURCE_FILE).write_bytes(os.fsencode(source.absolute()))
    return folder


def convert(kind: str, source: Path, target: Path) -> None:
    run_reader("convert", source, [kind, str(source), str(target)])
