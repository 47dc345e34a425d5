"""Extensions of the OpenTelemetry SDK. The SDK is slow to import, so this module is loaded only with a collector."""

import importlib
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import requests
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, ParentBased, Sampler, SamplingResult, TraceIdRatioBased
from paceline_client.proxies import DIRECT, is_local_host

from paceline.common.config.common import Telemetry
from paceline.common.runtime import network_settings
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import InvalidRequest
from paceline.telemetry import names
from paceline.telemetry.environment import Destination

log = logging.getLogger(__name__)

_GRPC_COMPRESSION = {"gzip": grpc.Compression.Gzip, "deflate": grpc.Compression.Deflate}
# A span is dropped once this share of the queue is taken. That keeps room for the spans that explain a request, and
# above all for its root, without which no search finds it.
_QUEUE_SHARES = {
    names.ROUND: 0.5,
    names.DECODE: 0.7,
    names.QUEUE: 0.85,
    names.TOKENIZE: 0.85,
    names.VERIFIER_QUEUE: 0.85,
    names.CACHE_LOAD: 0.85,
    names.DRAFT_WAIT: 0.85,
    names.PREFILL: 0.85,
    names.FAILOVER: 0.85,
    names.TOOL_CALL: 0.85,
}


class SharedResource(Resource):
    """The exporter groups spans by resource, and the SDK's hash would serialize every attribute for each span."""

    def __hash__(self) -> int:
        return hash(self.schema_url)


class OverridableSampler(RandomIdGenerator, Sampler):
    """Generates ids and makes head-sampling decisions, both at random unless they are overridden.

    Other spans may already refer to the ids of a span that is created after the fact, so it must be kept. Overriding is
    safe because one thread creates all spans of a service.

    Args:
        ratio: The fraction of root spans to sample. None leaves the choice of sampler to ``OTEL_TRACES_SAMPLER``.
    """

    def __init__(self, ratio: float | None) -> None:
        self._head = (
            TracerProvider(resource=Resource.get_empty(), shutdown_on_exit=False).sampler
            if ratio is None
            else ParentBased(TraceIdRatioBased(ratio))
        )
        self.override()

    def override(self, trace_id: int = 0, span_id: int = 0, *, keep: bool = False) -> None:
        """An id of 0 is generated at random."""
        self._trace_id = trace_id
        self._span_id = span_id
        self._keep = keep

    def generate_trace_id(self) -> int:
        return self._trace_id or super().generate_trace_id()

    def generate_span_id(self) -> int:
        return self._span_id or super().generate_span_id()

    def should_sample(self, *arguments: Any, **options: Any) -> SamplingResult:
        return (ALWAYS_ON if self._keep else self._head).should_sample(*arguments, **options)

    def get_description(self) -> str:
        return self._head.get_description()


class CountingExporter(SpanExporter):
    """Counts exported and failed spans. Only the SDK's export thread updates the counts."""

    def __init__(self, exporter: SpanExporter) -> None:
        self.num_received = 0
        self.num_failed = 0
        self._exporter = exporter
        self._warn = RateLimitedLogger(log)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        result = SpanExportResult.FAILURE
        self.num_received += len(spans)
        try:
            result = self._exporter.export(spans)
        finally:
            if result is not SpanExportResult.SUCCESS:
                self.num_failed += len(spans)
                self._warn("%d spans could not be exported to the collector so far", self.num_failed)
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()


class CountingProcessor(BatchSpanProcessor):
    """Drops spans itself as the queue fills, because the SDK neither chooses among them nor reports their number."""

    def __init__(self, exporter: SpanExporter, *, max_queued: int, batch_size: int, delay_ms: float) -> None:
        self.exporter = CountingExporter(exporter)
        self._max_queued = max_queued
        self._num_queued = 0
        self._num_dropped = 0
        self._warn = RateLimitedLogger(log)
        super().__init__(self.exporter, max_queued, delay_ms, batch_size)

    @property
    def lost(self) -> int:
        return self._num_dropped + self.exporter.num_failed

    def on_end(self, span: ReadableSpan) -> None:
        if self._num_queued - self.exporter.num_received >= self._max_queued * _QUEUE_SHARES.get(span.name, 1.0):
            self._num_dropped += 1
            self._warn("%d spans were dropped so far, because the collector does not keep up", self._num_dropped)
        else:
            self._num_queued += 1
            super().on_end(span)


def create_exporter(config: Telemetry, destination: Destination, default_timeout_s: float) -> Any:
    """Create an OTLP exporter. Raises InvalidRequest if ``otlp_ca_file`` cannot be read."""
    ca_file, ca_pem = read_authorities(config, destination)
    package = f"opentelemetry.exporter.otlp.proto.{destination.protocol}"
    if destination.signal == "traces":
        exporter_class = importlib.import_module(f"{package}.trace_exporter").OTLPSpanExporter
    else:
        exporter_class = importlib.import_module(f"{package}.metric_exporter").OTLPMetricExporter
    url = destination.url
    headers = {name.lower(): value for name, value in config.otlp_headers.items()}
    options = {"timeout": destination.timeout_s(default_timeout_s), "headers": headers or None}
    if destination.protocol == "grpc":
        # Left to itself, this exporter rejects the compression `none`, lets INSECURE override the URL's scheme, and
        # uses a client certificate only together with a CA file.
        return exporter_class(
            url,
            insecure=url.lower().startswith("http:"),
            credentials=grpc.ssl_channel_credentials(ca_pem, *client_identity(destination)),
            compression=_GRPC_COMPRESSION.get(
                destination.option("COMPRESSION").lower(), grpc.Compression.NoCompression
            ),
            channel_options=(DIRECT,) if is_local(url) else None,
            **options,
        )
    _warn_about_broken_settings(url, has_own_authorities=bool(ca_file))
    if not ca_file and not is_local(url):
        return exporter_class(url, **options)
    # The exporter is built on requests and takes no other client. Passing a session is the only public way to
    # choose its proxy and authorities.
    session = http_session(url, ca_file)
    certificate_file = session.verify if isinstance(session.verify, str) else None
    return exporter_class(url, certificate_file=certificate_file, session=session, **options)


def read_authorities(config: Telemetry, destination: Destination) -> tuple[str, bytes | None]:
    """Return the path and the content of the CA file, if there is one. Raises InvalidRequest."""
    ca_file = config.otlp_ca_file or destination.option("CERTIFICATE")
    try:
        return ca_file, Path(ca_file).read_bytes() if ca_file else None
    except OSError as error:
        raise InvalidRequest("telemetry.otlp_ca_file", expected="a PEM file", got=ca_file) from error


def is_local(url: str) -> bool:
    return is_local_host(urlsplit(url).hostname or "")


def http_session(url: str, ca_file: str) -> requests.Session:
    """By default, REQUESTS_CA_BUNDLE would override the CA file, and a local collector would be called by proxy."""
    session = requests.Session()
    session.trust_env = False
    session.proxies = {} if is_local(url) else requests.utils.get_environ_proxies(url)
    if not ca_file and (variable := network_settings.first_set(network_settings.REQUESTS_CA_VARIABLES)):
        ca_file = os.environ[variable]
    session.verify = ca_file or True
    return session


def _warn_about_broken_settings(url: str, *, has_own_authorities: bool) -> None:
    """A failed export would not name the variable. Telemetry is no reason to refuse to serve."""
    try:
        if variable := network_settings.proxy_variable(url):
            network_settings.proxy_url(variable)
        if url.lower().startswith("https:") and not has_own_authorities:
            network_settings.trusted_authorities(network_settings.REQUESTS_CA_VARIABLES)
    except network_settings.BrokenSetting as error:
        log.warning("telemetry cannot be exported: %s", error)


def client_identity(destination: Destination) -> list[bytes]:
    """Read the key and certificate for mutual TLS, if both are set."""
    paths = destination.option("CLIENT_KEY"), destination.option("CLIENT_CERTIFICATE")
    if any(paths) and not all(paths):
        log.warning("OTEL_EXPORTER_OTLP_CLIENT_KEY and _CLIENT_CERTIFICATE: expected both; neither is used")
    return [Path(path).read_bytes() for path in paths] if all(paths) else []
