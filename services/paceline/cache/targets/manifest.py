"""The manifest, which describes the contents and provenance of a target cache."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from paceline.cache.targets.layout import INDEX_RECORD, MANIFEST_FILE, SampleShape
from paceline.common.types.errors import InvalidRequest, Unsupported, kind_of, reason_of
from paceline.common.types.format_version import check_format_version

VERSION = 2
_CONSTANT_FIELDS = {
    "version": VERSION,
    "hidden_dtype": "bfloat16",
    "token_dtype": "int32",
    "mask_dtype": "uint8",
    "index_record_size": INDEX_RECORD.itemsize,
}
_CONTENT_FIELDS = ("num_samples", "num_shards", "target_layer_ids", "hidden_size", "shards")


@dataclass(frozen=True, slots=True)
class CacheSpec:
    """The shape and provenance that all samples of a cache share. The field names are DeepSpec's.

    Layer id -1 is the embedding output, and i is the output of decoder layer i.
    """

    target_layer_ids: tuple[int, ...]
    hidden_size: int
    target_model_name_or_path: str
    source_jsonl_paths: tuple[str, ...] = ()
    chat_template: str = ""
    max_length: int = 0
    min_loss_tokens: int = 0
    project_name: str | None = None
    exp_name: str | None = None
    git_sha: str = ""
    extra: Mapping[str, Any] = field(default_factory=dict)  # further provenance; must be JSON-serialisable

    def __post_init__(self) -> None:
        ids = self.target_layer_ids
        if not ids or ids[0] < -1 or any(a >= b for a, b in pairwise(ids)):
            expected = "strictly increasing layer ids, with -1 for the embedding"
            raise InvalidRequest("target_layer_ids", expected=expected, got=ids)
        if self.hidden_size < 1:
            raise InvalidRequest("hidden_size", expected="at least 1", got=self.hidden_size)

    @property
    def shape(self) -> SampleShape:
        return SampleShape(len(self.target_layer_ids), self.hidden_size)

    def to_json(self) -> dict[str, Any]:
        fields = asdict(self)
        return {**fields.pop("extra"), **json.loads(json.dumps(fields))}


@dataclass(frozen=True, slots=True)
class Manifest:
    num_samples: int
    target_layer_ids: tuple[int, ...]
    hidden_size: int
    shards: tuple[str, ...]  # file names, by shard id
    provenance: Mapping[str, Any] = field(default_factory=dict)  # every other field

    @property
    def shape(self) -> SampleShape:
        return SampleShape(len(self.target_layer_ids), self.hidden_size)

    @property
    def target_model(self) -> str:
        """The target's name on the machine that wrote the cache, or an empty string."""
        return str(self.provenance.get("target_model_name_or_path", ""))

    def to_json(self) -> dict[str, Any]:
        return {
            **self.provenance,
            **_CONSTANT_FIELDS,
            "num_samples": self.num_samples,
            "num_shards": len(self.shards),
            "target_layer_ids": list(self.target_layer_ids),
            "hidden_size": self.hidden_size,
            "shards": [{"shard_id": i, "file_name": name} for i, name in enumerate(self.shards)],
        }

    @classmethod
    def from_json(cls, fields: Any) -> Manifest:
        """Raises InvalidRequest or Unsupported, naming the offending field."""
        if not isinstance(fields, dict):
            raise InvalidRequest(MANIFEST_FILE, expected="a JSON object", got=kind_of(fields))
        check_format_version(MANIFEST_FILE, fields, VERSION, "version")
        fields = {"version": VERSION, **fields}
        required = (*_CONSTANT_FIELDS, *_CONTENT_FIELDS)
        for name in required:
            if name not in fields:
                raise InvalidRequest(f"{MANIFEST_FILE}.{name}", expected="a value", got=None)
        for name, value in _CONSTANT_FIELDS.items():
            if fields[name] != value:
                raise Unsupported(f"{MANIFEST_FILE}.{name}", got=fields[name], hint=f"it must be {value!r}")
        try:
            manifest = cls(
                num_samples=int(fields["num_samples"]),
                target_layer_ids=tuple(int(layer) for layer in fields["target_layer_ids"]),
                hidden_size=int(fields["hidden_size"]),
                shards=_shard_names(fields["shards"]),
                provenance={key: value for key, value in fields.items() if key not in required},
            )
            num_shards = int(fields["num_shards"])
        except (TypeError, ValueError, KeyError) as error:
            problem = f"the file is not a valid manifest of version 2: {reason_of(error)}"
            raise InvalidRequest(MANIFEST_FILE, problem=problem) from error
        if num_shards != len(manifest.shards):
            raise InvalidRequest(f"{MANIFEST_FILE}.num_shards", expected=str(len(manifest.shards)), got=num_shards)
        CacheSpec(manifest.target_layer_ids, manifest.hidden_size, "")  # validates both
        return manifest

    @classmethod
    def load(cls, folder: Path) -> Manifest:
        """Raises InvalidRequest if the manifest is missing or invalid."""
        path = folder / MANIFEST_FILE
        try:
            fields = json.loads(path.read_bytes())
        except FileNotFoundError as error:
            expected = f"a folder with {MANIFEST_FILE}"
            hint = "a cache has no manifest until it is sealed"
            raise InvalidRequest("cache", expected=expected, got=str(folder), hint=hint) from error
        except ValueError as error:
            problem = f"the file is not valid JSON: {reason_of(error)}"
            raise InvalidRequest(str(path), problem=problem, hint="restore it, or capture the cache again") from error
        return cls.from_json(fields)


def _shard_names(shards: Any) -> tuple[str, ...]:
    for index, shard in enumerate(shards):
        if int(shard["shard_id"]) != index:
            raise InvalidRequest(f"{MANIFEST_FILE}.shards", expected=f"shard_id {index} next", got=shard["shard_id"])
    return tuple(str(shard["file_name"]) for shard in shards)
