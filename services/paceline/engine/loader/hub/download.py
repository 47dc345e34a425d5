"""Downloads models from the Hugging Face hub.

The configuration and the tokenizer come first, so that a model can be refused before its weights are downloaded. All
files come from one commit. If the hub does not deliver them, a complete copy in the Hugging Face cache is used.
"""

import contextlib
import gc
import glob
import re
import shutil
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

import huggingface_hub as hf  # imports its submodules on first use

from paceline.common.types.errors import Described, InvalidRequest, Unavailable
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.loader.checkpoint import model_files
from paceline.engine.loader.gguf import checks as gguf_checks
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.hub import headers as hub_headers
from paceline.engine.loader.hub.client import TIMEOUT_S, Unreachable, connected
from paceline.engine.loader.hub.ids import HubId
from paceline.engine.loader.hub.progress import HubProgress

Progress = Callable[[str], None]

_UPDATE_CHECK_TIMEOUT_S = 5.0  # of the look-up if there is a cached copy to fall back on
_VOCABULARY_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json")
_OTHER_ARCHITECTURES = ("clip", "gptoss")  # a vision encoder beside the model, and Ollama's name for gpt-oss
# Low estimates of how much a file grows in memory, where its smallest types need a wider format.
_MIN_GROWTH = {"IQ1_": 1.6, "TQ1_": 1.6, "TQ2_": 1.4, "IQ2_": 1.4, "IQ3_": 1.1, "Q2_K": 1.1, "NVFP4": 2.0}


@dataclass(frozen=True, slots=True)
class _Blob:
    name: str  # the content's hash, under which the Hugging Face cache shares it between commits
    size: int


@dataclass(frozen=True, slots=True)
class _Commit:
    hub_id: HubId
    sha: str
    files: frozenset[str]
    licence: str
    local_dir: Path | None  # None is the Hugging Face cache
    gguf_architecture: str  # as the hub read it from a GGUF file; empty if unknown

    def download(self, names: Sequence[str], progress: HubProgress) -> Path:
        with connected(self.hub_id, self.licence):
            patterns = list(map(glob.escape, names))
            repository = self.hub_id.repository
            folder = hf.snapshot_download(
                repository,
                revision=self.sha,
                allow_patterns=patterns,
                local_dir=self.local_dir,
                tqdm_class=progress.bar_class(),
            )
        gc.collect()  # the hub client's progress bars redraw over later output until they are collected
        return Path(folder)

    def blobs(self, names: Collection[str]) -> dict[str, _Blob]:
        with connected(self.hub_id, self.licence):
            entries = hf.list_repo_tree(self.hub_id.repository, revision=self.sha, recursive=True)
            files = (one for one in entries if isinstance(one, hf.RepoFile) and one.path in names)
            return {one.path: _Blob(one.lfs.sha256 if one.lfs else one.blob_id, one.size) for one in files}

    def can_link(self, blob: _Blob) -> bool:
        """Whether another commit has left this content in the cache, so that it needs no download."""
        folder = _repository_folder(self.hub_id.repository) / "blobs"
        return self.local_dir is None and (folder / blob.name).is_file()

    def remember_revision(self, name: str) -> None:
        """Point the cache's branch or tag at this commit, for offline use. ``name`` is any downloaded file.

        This happens last, so that a refused or interrupted update leaves the previous commit in use.
        """
        repository, revision = self.hub_id.repository, self.hub_id.revision
        if self.local_dir is None and _cached_folder(repository, revision) != _cached_folder(repository, self.sha):
            with contextlib.suppress(Unavailable), connected(self.hub_id):
                hf.hf_hub_download(repository, name, revision=revision, etag_timeout=TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class PendingWeights:
    """A model's weight files, some of which are not on disk yet."""

    commit: _Commit
    blobs: dict[str, _Blob]  # by file

    @property
    def num_bytes(self) -> int:
        return sum(blob.size for blob in self.blobs.values())

    def download(self, progress: Progress) -> Path:
        """Return the folder, or an earlier commit's if the download fails.

        Raises Unavailable if there is none, or if the disk is too small.
        """
        self.check_disk()
        try:
            with HubProgress(progress) as reporter:
                return self.transfer(reporter)
        except Unavailable as error:
            return _fall_back(self.commit.hub_id, self.commit.local_dir, error, progress)

    def transfer(self, progress: HubProgress) -> Path:
        if needed := self._missing_bytes():
            progress(f"downloading the weights of {self.commit.hub_id.repository} ({format_bytes(needed)})")
        folder = self.commit.download(list(self.blobs), progress)
        self.commit.remember_revision(min(self.blobs))
        return folder

    def check_disk(self) -> None:
        commit, repository = self.commit, self.commit.hub_id.repository
        folder = self._destination()
        needed = self._missing_bytes()
        free = shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists())).free
        if needed > free:
            variable = "PACELINE_HOME" if commit.local_dir else "HF_HOME"
            raise Unavailable(
                f"model {repository} needs {format_bytes(needed)} of disk space, but {folder} has "
                f"{format_bytes(free)} free; free some space, or set {variable} to a folder on another disk"
            )

    def _destination(self) -> Path:
        commit = self.commit
        return (
            commit.local_dir or _cached_folder(commit.hub_id.repository, commit.sha) or Path(hf.constants.HF_HUB_CACHE)
        )

    def _missing_bytes(self) -> int:
        folder = self._destination()
        missing = (blob for name, blob in self.blobs.items() if not (folder / name).is_file())
        return sum(blob.size for blob in missing if not self.commit.can_link(blob))


def locate(
    hub_id: HubId, progress: Progress, *, memory_bytes: int | None = None, local_dir: Path | None = None
) -> tuple[Path, PendingWeights | None]:
    """Return a model's folder and the weights that it still lacks, or download a GGUF model and return its first file.

    Raises InvalidRequest if the repository holds no such model or a GGUF model needs more than ``memory_bytes``, and
    Unavailable if it cannot be fetched now.
    """
    try:
        with HubProgress(progress) as reporter:
            commit = _look_up(hub_id, reporter, local_dir)
            if _means_gguf(hub_id, commit.files):
                return _fetch_gguf(commit, reporter, memory_bytes), None
            return _fetch_metadata(commit, reporter)
    except Unavailable as error:
        return _fall_back(hub_id, local_dir, error, progress), None


def cached_model(hub_id: HubId) -> Path | None:
    """Return a model's folder or first GGUF file if all its weights are in the cache. Never contacts the hub."""
    folder = _cached_folder(hub_id.repository, hub_id.revision)
    if folder is None:
        return None
    files = [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()]
    if not _means_gguf(hub_id, files):
        return folder if _has_weights(folder) else None
    names = _select_gguf(hub_id, [name for name in files if _has_all_shards(folder / name)])
    return folder / names[0] if names else None


def cached_tokenizer(hub_id: HubId) -> Path | None:
    """Return a cached folder with a model's tokenizer, with or without weights. Never contacts the hub."""
    # A download without weights records no branch, so the latest one stands in for it.
    snapshots = _repository_folder(hub_id.repository).glob("snapshots/*/")
    latest_first = sorted(snapshots, key=lambda folder: folder.stat().st_mtime_ns, reverse=True)
    folders = filter(None, (_cached_folder(hub_id.repository, hub_id.revision), *latest_first))
    return next((folder for folder in folders if _has_vocabulary(folder)), None)


def _has_vocabulary(folder: Path) -> bool:
    return any((folder / name).is_file() for name in _VOCABULARY_FILES)


def _repository_folder(repository: str) -> Path:
    return Path(hf.constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}")


def _fall_back(hub_id: HubId, local_dir: Path | None, error: Unavailable, progress: Progress) -> Path:
    """Return the cached copy of a model that cannot be fetched. Raises ``error`` if there is none."""
    cached = None if local_dir else cached_model(hub_id)
    if cached is None:
        raise error
    if not hf.is_offline_mode():
        reason = f"the hub cannot be reached ({error.reason})" if isinstance(error, Unreachable) else error
        progress(f"warning: using the cached copy of {hub_id}, which may be out of date: {reason}")
    return cached


def _means_gguf(hub_id: HubId, files: Collection[str]) -> bool:
    has_only_gguf = any(map(gguf_files.has_suffix, files)) and not model_files.is_checkpoint(files)
    return hub_id.quantisation is not None or has_only_gguf


def _fetch_metadata(commit: _Commit, progress: HubProgress) -> tuple[Path, PendingWeights | None]:
    hub_id = commit.hub_id
    if model_files.CONFIG not in commit.files:
        raise _no_model(hub_id, commit.files, model_files.CONFIG)
    metadata = sorted(filter(model_files.is_metadata, commit.files))
    folder = commit.local_dir or _cached_folder(hub_id.repository, commit.sha)
    if folder is None or not _has_files(folder, metadata):
        progress(f"downloading the configuration and tokenizer of {hub_id.repository}")
        folder = commit.download(metadata, progress)
    weights = model_files.weight_names(folder, commit.files.__contains__)
    if not weights:
        raise _no_model(hub_id, commit.files, f"{model_files.SAFETENSORS} or {model_files.INDEX}")
    if not _has_files(folder, weights):
        return folder, PendingWeights(commit, commit.blobs(weights))
    commit.remember_revision(model_files.CONFIG)
    return folder, None


def _fetch_gguf(commit: _Commit, progress: HubProgress, memory_bytes: int | None) -> Path:
    hub_id = commit.hub_id
    names = _select_gguf(hub_id, commit.files)
    if not names:
        expected = f"a {hub_id.quantisation} GGUF file" if hub_id.quantisation else "a language model"
        raise _no_model(hub_id, commit.files, expected)
    if hub_id.quantisation is None:
        progress(f"selecting {names[0]} (append :QUANTISATION to the name for another file)")
    folder = _cached_folder(hub_id.repository, commit.sha)
    if folder is None or not _has_files(folder, names):
        weights = PendingWeights(commit, commit.blobs(names))
        _check_gguf(weights, memory_bytes)
        weights.check_disk()
        _check_gguf_header(weights, progress)
        folder = weights.transfer(progress)
    commit.remember_revision(names[0])
    return folder / names[0]


def complete_copy(repository: str, *, has_tokenizer: bool = True) -> Path | None:
    """Return the cached folder of a repository's main branch if it has a whole model. Never contacts the hub."""
    folder = _cached_folder(repository, None)
    names = (model_files.CONFIG, "tokenizer.json") if has_tokenizer else (model_files.CONFIG,)
    is_complete = folder and _has_files(folder, names) and _has_weights(folder)
    return folder if is_complete else None


def _check_gguf(weights: PendingWeights, memory_bytes: int | None) -> None:
    """Raise InvalidRequest if the hub's description of a GGUF model shows that it could not be loaded."""
    architecture, repository = weights.commit.gguf_architecture, weights.commit.hub_id.repository
    if architecture and architecture not in (*model_files.GGUF_ARCHITECTURES, *_OTHER_ARCHITECTURES):
        expected = f"a GGUF architecture among {', '.join(model_files.GGUF_ARCHITECTURES)}"
        hint = "use the model's safetensors version, on a GPU with --engine vllm"
        raise InvalidRequest("model", expected=expected, got=architecture, hint=hint)
    name = Path(min(weights.blobs)).name.upper()
    growth = next((factor for kind, factor in _MIN_GROWTH.items() if kind in name), 1.0)
    needed = int(growth * weights.num_bytes)
    if memory_bytes is not None and needed > memory_bytes:
        expected = f"about {format_bytes(needed)} for the weights of {repository}"
        got = Described(f"{format_bytes(memory_bytes)} available")
        raise InvalidRequest("memory", expected=expected, got=got, hint="use a smaller model or quantisation")


def _check_gguf_header(weights: PendingWeights, progress: Progress) -> None:
    progress(f"checking the header of {min(weights.blobs)}")
    sizes = {name: blob.size for name, blob in weights.blobs.items()}
    if header := hub_headers.fetch_header(weights.commit.hub_id, weights.commit.sha, sizes):
        gguf_checks.check_stored_header(header)


def _look_up(hub_id: HubId, progress: Progress, local_dir: Path | None = None) -> _Commit:
    progress(f"looking up {hub_id.repository} on the Hugging Face hub")
    timeout_s = _UPDATE_CHECK_TIMEOUT_S if local_dir is None and _is_cached(hub_id) else TIMEOUT_S
    with connected(hub_id):
        info = hf.model_info(hub_id.repository, revision=hub_id.revision, timeout=timeout_s)
    if not info.sha or not re.fullmatch(r"[0-9a-f]{40}", info.sha):
        raise Unavailable(f"the hub named no commit for {hub_id.repository}; check HF_ENDPOINT")
    card = info.card_data
    licence = card and (card.get("license_name") or card.get("license"))
    files = frozenset(sibling.rfilename for sibling in info.siblings or ())
    return _Commit(
        hub_id, info.sha, files, str(licence or ""), local_dir, str((info.gguf or {}).get("architecture") or "")
    )


def _is_cached(hub_id: HubId) -> bool:
    try:
        return cached_model(hub_id) is not None
    except InvalidRequest:  # ambiguous in the cache, but perhaps not on the hub
        return False


def _cached_folder(repository: str, revision: str | None) -> Path | None:
    """Return a revision's folder in the Hugging Face cache, complete or not."""
    try:
        return Path(hf.snapshot_download(repository, revision=revision, allow_patterns=[], local_files_only=True))
    except OSError, ValueError:
        return None


def _has_files(folder: Path, names: Collection[str]) -> bool:
    return all((folder / name).is_file() for name in names)


def _has_weights(folder: Path) -> bool:
    try:
        return bool(model_files.weight_names(folder, lambda name: (folder / name).is_file()))
    except InvalidRequest:
        return False


def _has_all_shards(path: Path) -> bool:
    try:
        return bool(gguf_files.gguf_shards(path))
    except InvalidRequest:
        return False


def _select_gguf(hub_id: HubId, files: Collection[str]) -> list[str]:
    """Return the files of the model that an id selects, if any. Raises InvalidRequest if it selects several."""
    models = gguf_files.group_models(files)
    stems = gguf_files.select(models, hub_id.quantisation)
    if len(stems) > 1:
        expected = f"one {hub_id.quantisation or 'GGUF'} model in {hub_id.repository}"
        raise InvalidRequest("model", expected=expected, got=len(stems), hint=_choice_hint(hub_id, stems))
    return models[stems[0]] if stems else []


def _choice_hint(hub_id: HubId, tags: Sequence[str]) -> str:
    return f"choose a GGUF file with {hub_id.repository}:NAME, where NAME is one of {', '.join(tags)}"


def _no_model(hub_id: HubId, files: Collection[str], expected: str) -> InvalidRequest:
    hint = ""
    if f"{hub_id.quantisation}/{model_files.CONFIG}" in files:
        hint = "download a checkpoint in a subfolder with `hf download`, and pass its path"
    elif tags := gguf_files.shortest_tags(gguf_files.group_models(files)):
        hint = _choice_hint(hub_id, tags)
    elif "adapter_config.json" in files:
        hint = "it is an adapter; merge it into its base model"
    return InvalidRequest("model", expected=f"a repository with {expected}", got=hub_id.repository, hint=hint)
