"""Checks that real tracing backends return which model produced every token. `make traces` installs them and runs this.

The demo cluster sends one request's trace to Phoenix over OTLP. The token arrays are read back through Phoenix's API,
and a screenshot of its trace page is saved for the docs. The same spans then go to Jaeger in Zipkin's format, because
Jaeger 1.31 does not accept OTLP, and `paceline trace` reads them back: by trace ID through the v3 API, and by request
ID through the older one. With only one request, --quick changes nothing.

The bars: both backends return every token's position, id, model and source as they were streamed to the client.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import httpx
from paceline.telemetry import names
from paceline_client import Client, Speculation
from playwright.sync_api import sync_playwright

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, base_parser
from bench.lib.checkout import paceline_up
from bench.lib.machine import ROOT
from bench.lib.report import benchmark_run

PHOENIX_URL = "http://127.0.0.1:6006"
JAEGER_URL = "http://127.0.0.1:16686"
ZIPKIN_ADDRESS = "127.0.0.1:9411"
SCREENSHOT = ROOT / "docs/pictures/trace.png"
REQUEST_ID = "traced"
TOKEN_ARRAYS = (names.COMMITTED_POSITIONS, names.COMMITTED_IDS, names.COMMITTED_MODEL_IDS, names.COMMITTED_SOURCES)

Provenance = list[tuple[Any, ...]]  # the position, id, model and source of each token


def poll(url: str, until: Callable[[Any], object] = lambda _: True) -> Any:
    """Return the ``data`` of a JSON response once it satisfies ``until``. Raises TimeoutError after three minutes."""
    for attempt in range(1, 181):
        with suppress(httpx.HTTPError):
            if until(data := httpx.get(url, trust_env=False).raise_for_status().json()["data"]):
                return data
        if attempt % 10 == 0:
            print(f"waiting for {url}", file=sys.stderr, flush=True)
        time.sleep(1)
    raise TimeoutError(url)


def start_backends(phoenix: Path, jaeger: Path, stack: ExitStack) -> None:
    environment = os.environ | {
        "PHOENIX_WORKING_DIR": stack.enter_context(tempfile.TemporaryDirectory()),
        "PHOENIX_HOST": "127.0.0.1",
        "PHOENIX_TELEMETRY_ENABLED": "false",
        "PHOENIX_ALLOW_EXTERNAL_RESOURCES": "false",
    }
    jaeger_command = (jaeger, f"--collector.zipkin.host-port={ZIPKIN_ADDRESS}", "--log-level=error")
    for command in ((phoenix, "serve"), jaeger_command):
        server = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
        stack.callback(stack.enter_context(server).terminate)
    poll(f"{PHOENIX_URL}/v1/projects")


def save_screenshot(trace_id: str) -> None:
    print(f"saving {SCREENSHOT.relative_to(ROOT)}", file=sys.stderr, flush=True)
    project_id = next(project["id"] for project in poll(f"{PHOENIX_URL}/v1/projects") if project["name"] == "default")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = browser.new_page(viewport={"width": 1500, "height": 900})
        page.route(lambda url: not url.startswith(PHOENIX_URL), lambda route: route.abort())
        page.goto(f"{PHOENIX_URL}/projects/{project_id}/traces/{trace_id}")
        page.get_by_text(names.ROUND).last.wait_for(timeout=120_000)
        page.wait_for_timeout(3000)
        page.screenshot(path=SCREENSHOT)


def to_zipkin(span: Any) -> dict[str, Any]:
    start_us, end_us = (int(1e6 * datetime.fromisoformat(span[key]).timestamp()) for key in ("start_time", "end_time"))
    tags = {key: value if isinstance(value, str) else json.dumps(value) for key, value in span["attributes"].items()}
    return {
        "traceId": span["context"]["trace_id"],
        "id": span["context"]["span_id"],
        "parentId": span["parent_id"],
        "name": span["name"],
        "timestamp": start_us,
        "duration": end_us - start_us,
        "localEndpoint": {"serviceName": "paceline-router"},
        "tags": tags,
    }


def provenance_from_phoenix(spans: list[Any]) -> Provenance:
    rounds = (map(span["attributes"].get, TOKEN_ARRAYS) for span in spans if span["name"] == names.ROUND)
    return sorted(token for arrays in rounds for token in zip(*arrays, strict=True))


def provenance_from_jaeger(lookup_id: str) -> Provenance:
    command = [sys.executable, "-m", "paceline.cli.main", "trace", lookup_id, f"--jaeger={JAEGER_URL}"]
    print(subprocess.check_output(command, text=True))
    tokens = json.loads(subprocess.check_output([*command, "--json"]))["tokens"]
    return [(token["index"], token["id"], token["model"], token["source"]) for token in tokens]


def measure(stack: ExitStack) -> bool:
    print("starting the cluster", file=sys.stderr, flush=True)
    telemetry = f"router.telemetry={{otlp_endpoint: '{PHOENIX_URL}', otlp_protocol: http, level: round}}"
    settings = (telemetry, LONG_DRAFT_DEADLINE, "router.content=text")
    _, addresses = stack.enter_context(paceline_up(ROOT, [f"--set={setting}" for setting in settings]))
    with Client(addresses["grpc"]) as client:
        messages = [{"role": "user", "content": "What is the capital of France? Say a little about it."}]
        response = client.generate(
            messages=messages, temperature=0, max_tokens=24, request_id=REQUEST_ID, speculation=Speculation("fixed", 4)
        )
    streamed: Provenance = [
        (token.index, token.id, token.proposer_model_id or token.verifier_model_id, token.source.value)
        for token in response.tokens
    ]
    spans = poll(f"{PHOENIX_URL}/v1/projects/default/spans", lambda data: len(data) > response.speculation.rounds)
    zipkin_spans = [to_zipkin(span) for span in spans]
    httpx.post(f"http://{ZIPKIN_ADDRESS}/api/v2/spans", json=zipkin_spans, trust_env=False).raise_for_status()
    save_screenshot(trace_id := spans[0]["context"]["trace_id"])
    from_jaeger = [provenance_from_jaeger(lookup_id) for lookup_id in (REQUEST_ID, trace_id)]
    return bool(streamed) and stats.bars(
        {
            "Phoenix returns every token as it was streamed:": provenance_from_phoenix(spans) == streamed,
            "Jaeger returns every token as it was streamed:": from_jaeger == [streamed, streamed],
        }
    )


def main() -> int:
    options = base_parser(__doc__)
    for name in ("phoenix", "jaeger"):
        options.add_argument(
            f"--{name}", type=Path, required=True, metavar="PROGRAM", help=f"{name.title()} executable"
        )
    with benchmark_run(options) as arguments, ExitStack() as stack:
        start_backends(arguments.phoenix, arguments.jaeger, stack)
        met = measure(stack)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
