"""What a model's name refers to, and the id that it is served under. Nothing here downloads or converts.

A name is ``demo``, ``general``, a path, a model in Ollama's store or a ``HubId``, in that order of precedence. The
suffix ``@layers=N`` keeps the first N layers.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from paceline.common.files.paths import expand_path
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader import local_files, ollama
from paceline.engine.loader.checkpoint.adapter import is_adapter
from paceline.engine.loader.checkpoint.model_files import CONFIG
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.hub.ids import HubId

DEMO = "demo"
DEMO_MODEL_ID = "SmolLM2-135M-Instruct"
DEMO_REPOSITORY = f"HuggingFaceTB/{DEMO_MODEL_ID}"  # the authors' repository (Apache-2.0)
DEMO_REVISION = "12fd25f77366fa6b3b4b768ec3050bf629380bac"  # the bundled drafter is tied to these weights
GENERAL = "general"  # the demo model with the bundled adapter
GENERAL_ADAPTER = Path(__file__).parents[2] / "drafters" / "shipped" / f"{DEMO_MODEL_ID}-general"

_LAYERS = "@layers="
_COUNT = re.compile(r"[1-9][0-9]{0,5}")
_FILE_SUFFIXES = (".gguf", ".safetensors")
_SHORT_BLOB_NAME_CHARS = len("sha256-") + 12
_EXPECTED = (
    "`demo`, a model folder, a GGUF file, an Ollama model, "
    "or a Hugging Face model's URL or id (owner/name[:quantisation][@revision])"
)


@dataclass(frozen=True, slots=True)
class ModelName:
    base: str
    layers: int | None = None  # first layers kept; None keeps all

    @property
    def suffix(self) -> str:
        return "" if self.layers is None else f"{_LAYERS}{self.layers}"

    @property
    def model_id(self) -> str:
        """The name reported in responses."""
        return self._base_id().encode(errors="replace").decode() + self.suffix  # file names may not be valid UTF-8

    @property
    def hub_id(self) -> HubId | None:
        """The repository that the name spells out, unless the name is a path."""
        hub_id = HubId.parse(self.base)
        if hub_id is None or os.path.lexists(self.base):
            return None
        is_missing_file = hub_id.repository == self.base and self.base.lower().endswith(_FILE_SUFFIXES)
        return None if is_missing_file else hub_id

    @property
    def local_path(self) -> Path | None:
        """The user's GGUF file or model folder, if the name leads to one."""
        try:
            source = self.source()
        except InvalidRequest:  # resolving the name reports it
            return None
        return source if isinstance(source, Path) else None

    def source(self) -> Path | HubId:
        """Return the model's GGUF file, folder or repository. Raises InvalidRequest if there is none."""
        if self.base == DEMO:
            return HubId(DEMO_REPOSITORY, revision=DEMO_REVISION)
        path = expand_path(self.base)
        if self.base and os.path.exists(path):  # an empty name must not mean the working directory
            return local_files.find_model(path)
        hub_id = self.hub_id
        if hub_id and hub_id.repository == self.base:  # on the hub, this may well be the unquantised model
            return hub_id
        if found := ollama.find(self.base) or hub_id:
            return found
        if ollama.LIBRARY_NAME.fullmatch(self.base):
            raise ollama.not_found(self.base)
        hint = "download the model, and pass its path" if "://" in self.base else "there is no such file or folder"
        raise InvalidRequest("model", expected=_EXPECTED, got=self.base, hint=hint)

    def _base_id(self) -> str:
        if self.base == DEMO:
            return DEMO_MODEL_ID
        if _is_general(self.base):
            return GENERAL_ADAPTER.name
        if hub_id := self.hub_id:
            return str(hub_id)
        path = expand_path(self.base)
        if os.path.isdir(path):
            model = self.local_path or path
            own_name = _gguf_id(model) if os.path.isfile(model) else path.resolve().name
            return local_files.cached_repository(path) or own_name
        return _gguf_id(path) if gguf_files.has_suffix(path.name) or gguf_files.is_gguf(path) else self.base


def is_fake(name: str) -> bool:
    """Whether the name selects the fake engine, which has no files to resolve."""
    return name.partition(":")[0] == "fake"


def quantised_model_id(model_id: str, weights: str) -> str:
    """Return the id of a model that is quantised to ``weights`` at load time; the same id if that is empty."""
    return f"{model_id}@{weights}" if weights else model_id


def parse(name: str) -> ModelName:
    """Split off ``@layers=N``, unless the whole name is an existing path. Raises InvalidRequest for an invalid N."""
    base, mark, count = name.rpartition(_LAYERS)
    if not mark or os.path.exists(expand_path(name)):  # unlike Path.exists, never raises for an invalid path
        return ModelName(name)
    if not base or not _COUNT.fullmatch(count):
        raise InvalidRequest("model", expected=f"NAME or NAME{_LAYERS}N with N >= 1", got=name)
    return ModelName(base, int(count))


def adapter_folder(name: str) -> Path | None:
    """Return the draft adapter that a model name refers to, if any."""
    base = parse(name).base
    if _is_general(base):
        return GENERAL_ADAPTER
    return expand_path(base).absolute() if base not in ("", DEMO) and is_adapter(expand_path(base)) else None


def _is_general(name: str) -> bool:
    """A model folder of that name in the working directory takes precedence."""
    return name == GENERAL and not os.path.isfile(Path(name, CONFIG))


def _gguf_id(path: Path) -> str:
    if not ollama.BLOB_NAME.fullmatch(path.name):
        return gguf_files.model_stem(path.name)
    return ollama.name_of(path) or gguf_files.declared_name(path) or path.name[:_SHORT_BLOB_NAME_CHARS]
