"""GuideLLM with its default settings, on short texts."""

import json
import os
import subprocess
from pathlib import Path


def runs_a_benchmark() -> None:
    backend = f"kind=openai_http,target={os.environ['OPENAI_BASE_URL'].removesuffix('/v1')}"
    subprocess.run(
        [
            "guidellm", "run", "--backend", backend, "--profile", "kind=concurrent,streams=2",
            "--constraint", "kind=max_requests,count=4",
            "--tokenizer", f"kind=huggingface_auto,model={os.environ['TOKENIZER']}",
            "--data", "kind=synthetic_text,prompt_tokens=32,output_tokens=8",
        ],
        check=True,
    )  # fmt: skip
    report = json.loads(Path("benchmarks.json").read_text())
    totals = [benchmark["metrics"]["request_totals"] for benchmark in report["benchmarks"]]
    assert totals
    assert not any(total["errored"] for total in totals), totals
