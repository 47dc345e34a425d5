"""Sampling defaults: those of a model's generation_config.json, and the merged ones that verifiers send."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams

GENERATION_FILE = "generation_config.json"
_OPTIONS = ("temperature", "top_k", "top_p", "min_p", "repetition_penalty")  # those that vLLM reads from the file
_MERGED_OPTIONS = (*_OPTIONS, "presence_penalty", "frequency_penalty")
_SOURCES_KEY = "paceline_sources"
OPERATOR = "the server's settings"

Sources = Mapping[str, Mapping[str, Any]]
"""Defaults by the name of their source. For each option, the first source that has it wins."""


@dataclass(frozen=True, slots=True)
class Defaults:
    options: dict[str, float]  # by ``SamplingParams`` field
    stop: tuple[str, ...]
    sources: Mapping[str, str]  # of each option, and of ``stop``

    @classmethod
    def from_json(cls, config: Mapping[str, Any]) -> Defaults:
        """Read what ``merge_sources`` returned."""
        options = sampling_defaults(config, _MERGED_OPTIONS)
        return cls(options, tuple(config.get("stop", ())), config.get(_SOURCES_KEY, {}))

    def __str__(self) -> str:
        values = {name: f"{value:g}" for name, value in self.options.items()} | {"stop": repr(list(self.stop))}
        by_source: dict[str, list[str]] = {}
        for name, source in self.sources.items():
            by_source.setdefault(source, []).append(f"{name} {values[name]}")
        described = "; ".join(f"{', '.join(options)} from {source}" for source, options in by_source.items())
        return described or "none, so temperature 1 over all tokens"


def merge_sources(sources: Sources) -> dict[str, Any]:
    """Return the members of a generation config that hold these defaults."""
    chosen: dict[str, str] = {}
    for source, options in sources.items():
        for name in options:
            chosen.setdefault(name, source)
    merged = {name: sources[source][name] for name, source in chosen.items()}
    return merged | {_SOURCES_KEY: chosen} if merged else {}


def sampling_defaults(config: Mapping[str, Any], names: tuple[str, ...] = _OPTIONS) -> dict[str, float]:
    """Return the defaults, keyed by ``SamplingParams`` field.

    Raises InvalidRequest if one of them is out of its range.
    """
    defaults = {name: config[name] for name in names if config.get(name) is not None}
    if defaults.get("top_k") == -1:  # some models use -1 to disable top-k
        defaults["top_k"] = 0
    try:
        SamplingParams(**defaults)
    except InvalidRequest as error:
        field = f"{GENERATION_FILE}: {error.field}"
        raise error.renamed(field).with_hint("fix the model's file") from None
    return defaults
