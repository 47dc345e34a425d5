"""Do real backends give back who wrote every token? ``make traces`` installs them and runs this.

The demo cluster sends an answer's trace to Phoenix by OTLP. Its arrays are read back by Phoenix's API, and its page is
photographed. Then those spans go to Jaeger, by Zipkin's format, since 1.31 takes no OTLP; ``paceline trace`` reads
them.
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
from bench.lib.report import benchmark_run
from bench.serving.start import HERE, running

PHOENIX, JAEGER, ZIPKIN = (f"http://127.0.0.1:{port}" for port in (6006, 16686, 9411))
PICTURE = HERE / "docs/pictures/trace.png"
REQUEST_ID = "traced"


def fetched(url: str, enough: Callable[[Any], object] = lambda _: True) -> Any:
    """The ``data`` there, once there is enough of it. Raises TimeoutError after three minutes."""
    for _ in range(180):
        with suppress(httpx.HTTPError):
            if enough(data := httpx.get(url, trust_env=False).raise_for_status().json()["data"]):
                return data
        time.sleep(1)
    raise TimeoutError(url)


def photograph(trace_id: str) -> None:
    project = next(each["id"] for each in fetched(f"{PHOENIX}/v1/projects") if each["name"] == "default")
    with sync_playwright() as started:
        browser = started.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = browser.new_page(viewport={"width": 1500, "height": 900})
        page.route(lambda url: not url.startswith(PHOENIX), lambda route: route.abort())
        page.goto(f"{PHOENIX}/projects/{project}/traces/{trace_id}")
        page.get_by_text(names.ROUND).last.wait_for(timeout=120_000)
        page.wait_for_timeout(3000)
        page.screenshot(path=PICTURE)


def as_zipkin(span: Any) -> dict[str, Any]:
    start, end = (int(1e6 * datetime.fromisoformat(span[name]).timestamp()) for name in ("start_time", "end_time"))
    return {
        "traceId": span["context"]["trace_id"], "id": span["context"]["span_id"], "parentId": span["parent_id"],
        "name": span["name"], "timestamp": start, "duration": end - start,
        "localEndpoint": {"serviceName": "paceline-router"},
        "tags": {key: each if isinstance(each, str) else json.dumps(each) for key, each in span["attributes"].items()},
    }  # fmt: skip


def measure(phoenix: Path, jaeger: Path, stack: ExitStack) -> bool:
    home = {"PHOENIX_WORKING_DIR": stack.enter_context(tempfile.TemporaryDirectory()), "PHOENIX_HOST": "127.0.0.1"}
    quiet = {"PHOENIX_TELEMETRY_ENABLED": "false", "PHOENIX_ALLOW_EXTERNAL_RESOURCES": "false"}
    for command in ((phoenix, "serve"), (jaeger, "--collector.zipkin.host-port=127.0.0.1:9411", "--log-level=error")):
        server = subprocess.Popen(command, env=os.environ | home | quiet, stdout=subprocess.DEVNULL)
        stack.callback(stack.enter_context(server).terminate)
    fetched(f"{PHOENIX}/v1/projects")
    sent = f"router.telemetry={{otlp_endpoint: '{PHOENIX}', otlp_protocol: http, level: round}}"
    _, addresses = stack.enter_context(
        running(HERE, [f"--set={each}" for each in (sent, LONG_DRAFT_DEADLINE, "router.content=text")])
    )
    with Client(addresses["grpc"]) as client:
        chat = [{"role": "user", "content": "What is the capital of France? Say a little about it."}]
        answer = client.generate(
            messages=chat, temperature=0, max_tokens=24, request_id=REQUEST_ID, speculation=Speculation("fixed", 4)
        )
    streamed = [(t.index, t.id, t.proposer_model_id or t.verifier_model_id, t.source.value) for t in answer.tokens]
    spans = fetched(f"{PHOENIX}/v1/projects/default/spans", lambda data: len(data) > answer.speculation.rounds)
    arrays = [f"paceline.token.{name}" for name in ("positions", "ids", "model_ids", "sources")]
    rounds = (map(span["attributes"].get, arrays) for span in spans if span["name"] == names.ROUND)
    of_phoenix = sorted(token for each in rounds for token in zip(*each, strict=True))
    httpx.post(f"{ZIPKIN}/api/v2/spans", json=list(map(as_zipkin, spans)), trust_env=False).raise_for_status()
    photograph(spans[0]["context"]["trace_id"])
    asking = [sys.executable, "-m", "paceline.cli.main", "trace", REQUEST_ID, f"--jaeger={JAEGER}"]
    print(subprocess.check_output(asking, text=True))
    of_jaeger = [
        tuple(each.values())[:4] for each in json.loads(subprocess.check_output([*asking, "--json"]))["tokens"]
    ]
    return bool(streamed) and stats.bars(
        {"Phoenix has every token as it was streamed:": of_phoenix == streamed, "so has Jaeger:": of_jaeger == streamed}
    )


def main() -> int:
    options = base_parser(__doc__)
    for name in ("phoenix", "jaeger"):
        options.add_argument(f"--{name}", type=Path, required=True, metavar="PROGRAM", help="its path")
    with benchmark_run(options) as arguments, ExitStack() as stack:
        met = measure(arguments.phoenix, arguments.jaeger, stack)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
