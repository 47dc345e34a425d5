"""Finds out whether a collector accepts spans, and if not, why.

The SDK's exporters report only that a batch failed, and count any HTTP status 200 as a success, even that of a web
page. So this module sends an export without spans itself, with the same address, headers and certificates.
"""

from http import HTTPStatus
from urllib.parse import urlsplit

import grpc
import requests
from opentelemetry.util.re import parse_env_headers
from paceline_client.proxies import DIRECT

from paceline.common.config.common import Telemetry
from paceline.common.types.errors import InvalidRequest
from paceline.telemetry import sdk
from paceline.telemetry.environment import Destination

TIMEOUT_S = 2.0  # unless the environment sets the exporter's timeout
_EXPORT_METHOD = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
_OWN_CONNECTION = ("grpc.use_local_subchannel_pool", 1)  # a shared one would repeat old errors while it backs off
_PORTS = "use the OTLP port, usually 4317 for gRPC or 4318 for HTTP"
_WEB_PAGE = f"it serves a web page, such as Jaeger's UI; {_PORTS}"
_NOT_OTLP = f"the server there is not an OTLP collector; {_PORTS}"
_NO_ANSWER = "no answer in time; check the collector and the network"
_UNAUTHORISED = "the collector refuses the credentials; check telemetry.otlp_headers or OTEL_EXPORTER_OTLP_HEADERS"
_BROKEN = f"the connection was closed; check telemetry.otlp_protocol and http:// against https://; {_PORTS}"
_CONNECTION_PROBLEMS = (  # words in the errors of gRPC or requests, and what they mean
    (("proxy",), "the proxy does not connect to it; check the proxy variables and no_proxy"),
    (("connection refused",), "nothing listens there; start the collector, or correct the endpoint"),
    (("resolv", "dns"), "its host name does not resolve; correct the endpoint"),
    (("wrong_version_number", "record layer failure"), "it does not use TLS; use http:// instead of https://"),
    (("certificate", "peer name", "hostname"), "a certificate was refused; check the host and telemetry.otlp_ca_file"),
    (("timed out", "deadline exceeded", "unreachable", "no route"), _NO_ANSWER),
)


def export_problem(config: Telemetry, destination: Destination) -> str:
    """Return "PROBLEM; REMEDY", or an empty string if the collector accepts spans. Blocks."""
    try:
        return _attempt(config, destination)
    except (InvalidRequest, OSError) as error:  # from reading a certificate
        return str(error)
    except ValueError:  # its text may quote a secret
        return "the endpoint or a header is malformed; correct it"


def _attempt(config: Telemetry, destination: Destination) -> str:
    own = {name.lower(): value for name, value in config.otlp_headers.items()}
    inherited = dict(parse_env_headers(destination.option("HEADERS"), liberal=True))
    if destination.protocol == "grpc":  # the SDK's two exporters combine the headers differently
        return _attempt_grpc(config, destination, own or inherited)
    return _attempt_http(config, destination, inherited | own)


def _attempt_grpc(config: Telemetry, destination: Destination, headers: dict[str, str]) -> str:
    url = urlsplit(destination.url)
    options = [_OWN_CONNECTION, DIRECT] if sdk.is_local(destination.url) else [_OWN_CONNECTION]
    if url.scheme == "http":
        channel = grpc.insecure_channel(url.netloc, options)
    else:
        _, ca_pem = sdk.read_authorities(config, destination)
        credentials = grpc.ssl_channel_credentials(ca_pem, *sdk.client_identity(destination))
        channel = grpc.secure_channel(url.netloc, credentials, options)
    try:
        with channel:
            export: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_EXPORT_METHOD)
            export(b"", timeout=destination.timeout_s(TIMEOUT_S), metadata=tuple(headers.items()))
    except grpc.RpcError as error:
        return _grpc_problem(error.code(), error.details() or "")
    return ""


def _grpc_problem(code: grpc.StatusCode, details: str) -> str:
    match code:
        case grpc.StatusCode.UNAUTHENTICATED | grpc.StatusCode.PERMISSION_DENIED:
            return _UNAUTHORISED
        case grpc.StatusCode.UNIMPLEMENTED | grpc.StatusCode.UNKNOWN:
            return _NOT_OTLP
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return _NO_ANSWER
        case grpc.StatusCode.UNAVAILABLE:
            return _connection_problem(details)
    return f"the collector answers {code.name}; see its log"


def _attempt_http(config: Telemetry, destination: Destination, headers: dict[str, str]) -> str:
    ca_file, _ = sdk.read_authorities(config, destination)
    headers = {"content-type": "application/x-protobuf"} | headers
    with sdk.http_session(destination.url, ca_file) as session:
        certificate, key = destination.option("CLIENT_CERTIFICATE"), destination.option("CLIENT_KEY")
        session.cert = (certificate, key) if certificate and key else certificate or None
        timeout_s = destination.timeout_s(TIMEOUT_S)
        try:
            with session.post(destination.url, b"", headers=headers, timeout=timeout_s, stream=True) as response:
                return _http_problem(response.status_code, response.headers.get("content-type", ""))
        except (requests.ConnectionError, requests.Timeout, requests.TooManyRedirects) as error:
            return _connection_problem(str(error))


def _http_problem(status: int, content_type: str) -> str:
    if status < HTTPStatus.BAD_REQUEST:
        return _WEB_PAGE if content_type.startswith("text/html") else ""
    if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
        return _UNAUTHORISED
    if status in {HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED}:
        return _NOT_OTLP
    return f"the collector answers with HTTP status {status}; see its log"


def _connection_problem(error: str) -> str:
    """The error itself is not shown, because it may quote the URL's credentials."""
    matches = (problem for words, problem in _CONNECTION_PROBLEMS if any(word in error.lower() for word in words))
    return next(matches, _BROKEN)
