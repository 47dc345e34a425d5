"""Export settings, from Paceline's configuration or else the standard ``OTEL_*`` variables.

The SDK reads headers, resource attributes, the sampler and the metric interval itself. This module resolves what it
does not: whether and how to export, settings with Paceline's own defaults, and timeouts, which the specification gives
in milliseconds but the Python SDK reads as seconds.
"""

import logging
import os
import re
from dataclasses import dataclass
from typing import Literal
from urllib.parse import urlsplit

from paceline.common.config.common import Telemetry

log = logging.getLogger(__name__)

Signal = Literal["traces", "metrics"]

_OTLP = "EXPORTER_OTLP_(TRACES_|METRICS_)?"
_HOST = r"(\[[\da-f:.]+\](:\d+)?|[^\s/\[\]]+)"
_SAMPLER = "always_on|always_off|traceidratio"
_SYNTAX = (  # the name after OTEL_, its supported values, and their description
    (f"{_OTLP}ENDPOINT", rf"(https?|grpc)://{_HOST}(/\S*)?|{_HOST}", "a URL such as http://collector:4317"),
    (f"{_OTLP}PROTOCOL", "grpc|http/protobuf", "grpc or http/protobuf"),
    (f"{_OTLP}HEADERS", "[^=,]+=[^,]*(,[^=,]+=[^,]*)*,?", "NAME=VALUE pairs, separated by commas"),
    (f"{_OTLP}COMPRESSION", "gzip|deflate|none", "gzip, deflate or none"),
    (f"{_OTLP}INSECURE|SDK_DISABLED", "true|false", "true or false"),
    (
        f"{_OTLP}TIMEOUT|(BSP|METRIC)_EXPORT_TIMEOUT|BSP_SCHEDULE_DELAY|METRIC_EXPORT_INTERVAL",
        "[1-9][0-9]{0,8}",
        "a whole number of milliseconds, 1 or more",
    ),
    ("BSP_MAX_(QUEUE|EXPORT_BATCH)_SIZE", "[1-9][0-9]{0,8}", "a whole number, 1 or more"),
    (r"\w+_(COUNT|LENGTH)_LIMIT", "[0-9]{1,9}", "a whole number"),
    (
        "TRACES_SAMPLER",
        f"(parentbased_)?({_SAMPLER})",
        "always_on, always_off or traceidratio, with or without parentbased_",
    ),
    ("PROPAGATORS", r"((tracecontext|baggage)\s*,?\s*)+", "tracecontext or baggage"),
    ("(EXPERIMENTAL_)?CONFIG_FILE", "", "it unset, as configuration files are not supported"),
)
_FILES = re.compile(f"OTEL_{_OTLP}(CERTIFICATE|CLIENT_CERTIFICATE|CLIENT_KEY)")
_SECRETS = ("HEADERS", "ENDPOINT", "CLIENT_KEY")  # these values can contain credentials, so they are never logged


@dataclass(frozen=True, slots=True)
class Destination:
    """Where one signal is exported. ``url`` is complete, and its scheme says whether to use TLS."""

    signal: Signal
    url: str
    protocol: Literal["grpc", "http"]

    def __str__(self) -> str:
        """Leave out the user and the query, which can contain credentials."""
        url = urlsplit(self.url)
        protocol = "gRPC" if self.protocol == "grpc" else "HTTP"
        return f"{url.scheme}://{url.netloc.rpartition('@')[2]}{url.path} over {protocol}"

    def option(self, name: str) -> str:
        return _otlp_option(self.signal, name)

    def timeout_s(self, default_s: float) -> float:
        """The time allowed for one batch, retries included."""
        batch_timeout = os.environ.get(f"OTEL_{'BSP' if self.signal == 'traces' else 'METRIC'}_EXPORT_TIMEOUT")
        return min((int(ms) / 1000 for ms in (self.option("TIMEOUT"), batch_timeout) if ms), default=default_s)


def destination(config: Telemetry, signal: Signal) -> Destination | None:
    """Return where to export a signal, or None if it is not exported. Call this before importing the SDK."""
    _unset_unsupported()
    if _keyword("OTEL_SDK_DISABLED") == "true":
        return None
    variable = f"OTEL_{signal.upper()}_EXPORTER"
    exporters = set(_keyword(variable).replace(",", " ").split())
    path = f"/v1/{signal}"
    if config.otlp_endpoint:
        if exporters - {"otlp"}:
            log.warning("%s is ignored, because telemetry.otlp_endpoint is set", variable)
        # The protocol variable describes the environment's endpoint, not this one.
        url, protocol = config.otlp_endpoint, config.otlp_protocol or "grpc"
    else:
        if unsupported := ",".join(sorted(exporters - {"otlp", "none"})):
            log.warning("%s: expected otlp or none, got %r; that exporter is not used", variable, unsupported)
        url = _otlp_option(signal, "ENDPOINT")
        if not ("otlp" in exporters if exporters else url):
            return None
        protocol = config.otlp_protocol or _protocol(signal, url)
        url = url or f"http://localhost:{4317 if protocol == 'grpc' else 4318}"
        if not re.match("https?://", url, re.IGNORECASE):
            insecure = _otlp_option(signal, "INSECURE").lower() == "true"
            url = f"{'http' if insecure else 'https'}://{url.rpartition('://')[2]}"
        if f"OTEL_EXPORTER_OTLP_{signal.upper()}_ENDPOINT" in os.environ:
            return Destination(signal, url, protocol)
    return Destination(signal, url if protocol == "grpc" else url.rstrip("/") + path, protocol)


def trace_destination(config: Telemetry) -> Destination | None:
    """Return where to export spans, or None if tracing is off."""
    found = destination(config, "traces")
    # Unlike a ratio of 0, always_off also turns off tail sampling.
    samples_nothing = config.sample_ratio is None and _keyword("OTEL_TRACES_SAMPLER") == "always_off"
    return None if config.level == "off" or samples_nothing else found


def batch_option(name: str, default: int) -> int:
    return int(os.environ.get(f"OTEL_BSP_{name}", default))


def _protocol(signal: Signal, url: str) -> Literal["grpc", "http"]:
    """SDKs differ in their default, so without the variable, OTLP/HTTP's port or a path selects HTTP."""
    if named := _otlp_option(signal, "PROTOCOL").lower():
        return "grpc" if named == "grpc" else "http"
    return "http" if re.search(r":4318/?$|[^/]/[^/]", url) else "grpc"


def _otlp_option(signal: Signal, name: str) -> str:
    general = os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")
    return os.environ.get(f"OTEL_EXPORTER_OTLP_{signal.upper()}_{name}", general)


def _keyword(name: str) -> str:
    return os.environ.get(name, "").lower()


def _unset_unsupported() -> None:
    """The specification treats empty and invalid values as unset, but the SDK raises on some, even on import."""
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        value = os.environ[name]
        if not value:
            del os.environ[name]
        elif expected := _expected(name, value):
            got = "" if name.endswith(_SECRETS) else f", got {value!r}"
            log.warning("%s: expected %s%s; it is ignored", name, expected, got)
            del os.environ[name]


def _expected(name: str, value: str) -> str:
    """Describe a variable's supported values, or return an empty string if this is one of them."""
    if _FILES.fullmatch(name):
        return "" if os.path.isfile(value) and os.access(value, os.R_OK) else "a readable PEM file"
    for names, values, description in _SYNTAX:
        if re.fullmatch(f"OTEL_({names})", name) and not re.fullmatch(values, value, re.IGNORECASE):
            return description
    return ""
