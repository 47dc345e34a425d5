"""AIPerf, which collects the server's metrics beside its own."""

import json
import os
import subprocess
from pathlib import Path


def profiles_with_server_metrics() -> None:
    subprocess.run(
        [
            "aiperf", "profile", "--model", os.environ["MODEL"], "--tokenizer", os.environ["TOKENIZER"],
            "--url", os.environ["OPENAI_BASE_URL"].removesuffix("/v1"), "--endpoint-type", "chat", "--streaming",
            "--request-count", "6", "--concurrency", "2", "--isl", "32", "--osl", "8", "--artifact-dir", "profile",
        ],
        check=True,
    )  # fmt: skip
    (measured,) = Path("profile").rglob("profile_export_aiperf.json")
    assert json.loads(measured.read_text())["request_count"]["avg"] == 6
    (served,) = Path("profile").rglob("server_metrics_export.json")
    assert json.loads(served.read_text())["metrics"]
