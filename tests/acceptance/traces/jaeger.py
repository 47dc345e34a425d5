"""Runs Jaeger 1 behind the relay, with the shipped limit on stored traces, and queries it."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import httpx
import yaml
from paceline.telemetry import names
from paceline.telemetry.traced_tokens import TracedToken, read_tokens

from bench.lib.machine import ROOT
from bench.lib.ports import LOOPBACK, free_port
from bench.lib.tether import tethered
from tests.acceptance.traces.relay import Relay, relaying
from tests.support.waiting import PATIENCE_S, until_blocking

SERVICE = "paceline-router"
# These cannot be turned off, and would otherwise take fixed ports on every interface.
_UNUSED_LISTENERS = (
    "admin.http.host-port",
    "collector.grpc-server.host-port",
    "collector.http-server.host-port",
    "http-server.host-port",
    "processor.jaeger-binary.server-host-port",
    "processor.jaeger-compact.server-host-port",
    "processor.zipkin-compact.server-host-port",
    "query.grpc-server.host-port",
)


@dataclass(frozen=True, slots=True)
class StoredSpan:
    name: str
    tags: dict[str, Any]


@dataclass(frozen=True, slots=True)
class StoredTrace:
    spans: list[StoredSpan]

    def tokens(self) -> list[TracedToken]:
        tokens = (token for span in self.spans if span.name == names.DECODE for token in read_tokens(span.tags))
        return sorted(tokens, key=lambda token: token.index)

    def is_whole(self, num_tokens: int) -> bool:
        has_phases = {names.GENERATE, names.PREFILL} <= {span.name for span in self.spans}
        return has_phases and [token.index for token in self.tokens()] == list(range(num_tokens))


@dataclass(frozen=True, slots=True)
class Jaeger:
    url: str
    otlp_endpoint: str
    process: subprocess.Popen[bytes]
    relay: Relay
    http: httpx.Client

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise RuntimeError(f"Jaeger exited with status {self.process.returncode}")
        try:
            return self.http.get("/api/services").is_success
        except httpx.TransportError:
            return False

    def search(self, tag: str, value: str) -> StoredTrace:
        """Return the trace with this tag, which has no spans if Jaeger finds none."""
        response = self.http.get("/api/traces", params={"service": SERVICE, "tags": json.dumps({tag: value})})
        traces = response.raise_for_status().json()["data"]
        spans = traces[0]["spans"] if traces else []
        return StoredTrace(list(map(_read_span, spans)))

    def wait_for(self, tag: str, value: str, num_tokens: int) -> StoredTrace:
        until_blocking(lambda: self.search(tag, value).is_whole(num_tokens), f"the whole trace of {value}")
        return self.search(tag, value)


def _read_span(span: dict[str, Any]) -> StoredSpan:
    return StoredSpan(span["operationName"], {tag["key"]: tag["value"] for tag in span["tags"]})


def shipped_max_traces() -> int:
    config = yaml.safe_load((ROOT / "deploy/jaeger/config.yaml").read_text())
    return int(config["extensions"]["jaeger_storage"]["backends"]["recent"]["memory"]["max_traces"])


def _free_address() -> str:
    return f"{LOOPBACK}:{free_port()}"


@contextmanager
def running_jaeger(program: str, otlp_address: str = "", query_address: str = "") -> Iterator[Jaeger]:
    """Addresses default to free ports on loopback."""
    otlp_address = otlp_address or _free_address()
    query_address = query_address or _free_address()
    zipkin_address = _free_address()
    command = [
        program,
        "--log-level=error",
        f"--memory.max-traces={shipped_max_traces()}",
        f"--collector.zipkin.host-port={zipkin_address}",
        f"--query.http-server.host-port={query_address}",
        *(f"--{option}={_free_address()}" for option in _UNUSED_LISTENERS),
    ]
    environment = os.environ | {"JAEGER_DISABLED": "true"}  # or it would store a trace of each query
    url = f"http://{query_address}"
    with (
        httpx.Client(base_url=url, timeout=PATIENCE_S, trust_env=False) as http,
        relaying(otlp_address, zipkin_address) as relay,
        subprocess.Popen(tethered(command), env=environment) as process,
    ):
        try:
            jaeger = Jaeger(url, f"http://{otlp_address}", process, relay, http)
            until_blocking(jaeger.is_ready, "Jaeger to start")
            yield jaeger
        finally:
            process.terminate()
