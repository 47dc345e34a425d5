"""Every kind of output that users choose a path for, and how to recognise one from any release."""

import json
import re
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

from paceline.common.files.outputs import FileKind, FolderKind, Recogniser
from paceline.common.files.strict_yaml import read_yaml
from paceline.common.files.text import open_text
from paceline.common.types.errors import InvalidRequest

_HEAD_BYTES = 1 << 16
_MAX_JSON_BYTES = 256 << 20
_METRES_PER_INCH = 0.0254


def _head(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_HEAD_BYTES)


def _begins(pattern: bytes) -> Recogniser:
    return lambda path: re.match(pattern, _head(path), re.DOTALL) is not None


def _json_object(path: Path) -> dict[str, Any]:
    is_object = _head(path).lstrip().startswith(b"{") and path.stat().st_size <= _MAX_JSON_BYTES
    return dict(json.loads(path.read_bytes())) if is_object else {}


def _json_with(*keys: str) -> Recogniser:
    return lambda path: _json_object(path).keys() >= set(keys)


def _unsigned_yaml(has_shape: Callable[[dict[str, Any]], bool], *, flow_style: bool | None = False) -> Recogniser:
    """Releases up to 0.6.0 did not sign YAML. Theirs has no comments, and exactly PyYAML's layout."""

    def recognises(path: Path) -> bool:
        try:
            with open_text(path, "output") as file:
                values = dict(read_yaml(file).plain())
        except InvalidRequest:
            return False
        return has_shape(values) and yaml.safe_dump(values, default_flow_style=flow_style).encode() == _head(path)

    return recognises


def _never(_path: Path) -> bool:
    return False


# Reports

EVALUATION_REPORT = FileKind(
    "a report of paceline eval", _json_with("speculation", "tokens_per_second", "drafters"), private=True
)
ADVICE_REPORT = FileKind("a report of paceline advise", _json_with("target", "kinds", "recommendation"), private=True)
ADVICE_PAGE = FileKind(
    "a page of paceline advise", _begins(rb"\s*<!doctype html>.{0,400}<title>Paceline advice for "), private=True
)
AUDIT_PAGE = FileKind(
    "a page of paceline audit", _begins(rb"<!doctype html>.{0,80}<title>Paceline audit</title>"), private=True
)
# Never replaced, because the log that it came from may have expired.
EVALUATION_SET = FileKind("an evaluation set", _never, private=True, replaceable=False)

EVALUATION_DPI, EVALUATION_HEIGHT_INCHES = 150, 3.2
SIMULATION_DPI, SIMULATION_WIDTH_INCHES = 130, 9


def _plot(dpi: int, *, width: float = 0, height: float = 0) -> Recogniser:
    """Recognise a PNG of Matplotlib's by its resolution, and by the side whose length in inches is fixed."""

    def recognises(path: Path) -> bool:
        head = _head(path)
        side = head[16:20] if width else head[20:24]
        marks = (b"Software\0Matplotlib", b"pHYs" + struct.pack(">I", round(dpi / _METRES_PER_INCH)))
        return int.from_bytes(side) == round(dpi * (width or height)) and all(mark in head for mark in marks)

    return recognises


EVALUATION_PLOT = FileKind("a plot of paceline eval", _plot(EVALUATION_DPI, height=EVALUATION_HEIGHT_INCHES))
EVALUATION_PLOTS = FolderKind({r"(acceptance|survival)\.png": EVALUATION_PLOT})
SIMULATION_PLOT = FileKind("a plot of paceline simulate", _plot(SIMULATION_DPI, width=SIMULATION_WIDTH_INCHES))
SIMULATION_PLOTS = FolderKind({r"(variants|timeline)\.png": SIMULATION_PLOT})

# Configuration


def _are_simulated_values(values: dict[str, Any]) -> bool:
    (verifier,), (draft,) = dict(values["verifiers"]).values(), dict(values["drafts"]).values()
    router_keys = {"default_draft_tokens", "max_sessions", "target_ttft_ms", "target_itl_ms", "queue_timeout_s"}
    return (
        set(values) - {"autoscaler"} == {"verifiers", "drafts", "router"}
        and set(verifier) == set(draft) == {"scaling", "config"}
        and (set(verifier["config"]), set(draft["config"])) == ({"step_tokens", "max_sessions"}, {"max_sessions"})
        and set(values["router"]) == {"config"}
        and set(values["router"]["config"]) <= router_keys
    )


HELM_VALUES = FileKind("a values file of paceline simulate", _unsigned_yaml(_are_simulated_values, flow_style=None))
POD_CONFIG = FileKind("a planned configuration", _never)
CLASSIFIER = FileKind("a classifier", _json_with("format_version", "classes", "bias", "weights"))

# The log folder of `paceline serve`

_MIN_DUMPED_SETTINGS = 12  # `serve` lists every setting, and users only those that they change
_is_unsigned_config = _unsigned_yaml(
    lambda values: len(values) >= _MIN_DUMPED_SETTINGS and bool({"telemetry", "canary_share"} & values.keys())
)


def _is_service_config(path: Path) -> bool:
    return path.is_file() and (_head(path).startswith(b"# Written by Paceline") or _is_unsigned_config(path))


def _is_token(path: Path) -> bool:
    has_form = re.fullmatch(rb"[\w-]{43}", _head(path)) is not None
    return has_form and any(_is_service_config(path.with_name(f"{name}.yaml")) for name in ("verifier-0", "router"))


def _is_service_log(path: Path) -> bool:
    return re.search(rb"paceline[ .]", _head(path)) is not None or _is_service_config(path.with_suffix(".yaml"))


def _are_given_keys(values: dict[str, Any]) -> bool:
    rights = {"tenant": "default", "admin": True}
    return bool(values) and all(str(key).startswith("sha256:") and value == rights for key, value in values.items())


SERVICE_CONFIG = FileKind("a configuration that paceline serve wrote", _is_unsigned_config, private=True)
API_KEYS = FileKind("a keys file that paceline serve wrote", _unsigned_yaml(_are_given_keys), private=True)
TOKEN = FileKind("a token that paceline serve wrote", _is_token, private=True)
_SERVICES = r"(router|verifier-\d+|draft-\d+)"
LOG_FOLDER = FolderKind(
    {
        rf"{_SERVICES}\.yaml": SERVICE_CONFIG,
        r"(metrics-)?token": TOKEN,
        rf"({_SERVICES}|learner)\.log": FileKind("a log of paceline serve", _is_service_log, private=True),
    }
)

# A router's state


def _is_saved_state(path: Path) -> bool:
    """Routers save with mode 0600, and must be able to replace a damaged entry."""
    try:
        entry = json.loads(path.read_bytes())
    except ValueError:
        return not path.stat().st_mode & 0o077
    return isinstance(entry, float) or {"time", "book"} <= set(entry)


_SAVED_STATE = FileKind("a router's saved state", _is_saved_state, private=True)
ROUTES_STATE = FolderKind({r"routes(-time)?\.json": _SAVED_STATE})
GUARDRAILS_STATE = FolderKind({r"rules\.json": _SAVED_STATE})

# Training


def _is_drafter_config(path: Path) -> bool:
    """An export for DeepSpec has no `paceline` block. DeepSpec's own configurations have their keys sorted."""
    config = _json_object(path)
    is_for_deepspec = list(config)[-2:] == ["markov_rank", "markov_head_type"] and "num_anchors" in config
    return is_for_deepspec or "target_fingerprint" in config["paceline"]


def _are_drafter_weights(path: Path) -> bool:
    return b'"fc.weight"' in _head(path) and _is_drafter_config(path.with_name("config.json"))


_is_recipe = _json_with("drafter", "block_size", "draft_vocab", "markov_rank")


def _is_in_run(path: Path) -> bool:
    return _is_recipe(path.with_name("recipe.json"))


def _is_training_state(path: Path) -> bool:
    """A newer format may have other fields. Resuming refuses it with a better explanation."""
    has_fields = _begins(rb"PK.{0,400}step.{0,40}elapsed_s.{0,40}weights")
    return has_fields(path) or (_begins(rb"PK.{0,400}format_version")(path) and _is_in_run(path))


DRAFTER_CONFIG = FileKind("a drafter that Paceline wrote", _is_drafter_config)
DRAFTER_WEIGHTS = FileKind("a drafter that Paceline wrote", _are_drafter_weights)
DRAFTER = FolderKind({r"config\.json": DRAFTER_CONFIG, r"model\.safetensors": DRAFTER_WEIGHTS})
TARGET_TABLES = r"targets(-\d+)?\.(bin|done)"
_OF_A_RUN = "a file of a training run"
TRAINING_RUN = FolderKind(
    {
        r"recipe\.json": FileKind(_OF_A_RUN, _is_recipe),
        r"log\.jsonl": FileKind(_OF_A_RUN, _begins(rb'\{"step": \d+, "loss": [^,]+, "rate": [^,]+, "rows": ')),
        r"state\.pt": FileKind(_OF_A_RUN, _is_training_state),
        TARGET_TABLES: FileKind(_OF_A_RUN, _is_in_run, private=True),
        "drafter": DRAFTER,
    }
)
COMPLETIONS = FileKind("a file of captured completions", _begins(rb'\{\s*"paceline_answers"'), private=True)
CACHE_MARKER = "paceline-cache.json"
TARGET_CACHE = FolderKind(
    recognises=lambda folder: (folder / CACHE_MARKER).is_file(),
    expected="an empty folder, or one that belongs to this cache",
)
ADAPTER = FolderKind(recognises=_never)
LEARNER_FOLDER = FolderKind(
    recognises=lambda folder: (
        (folder / ".state.lock").exists() or _json_with("cycle", "versions")(folder / "state.json")
    ),
    expected="a new or empty folder, or a learner's",
)
