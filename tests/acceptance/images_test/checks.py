"""What the run does with the container. Each check prints what it saw and returns its bars."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import psutil
from paceline.engine.loader.names import DEMO_MODEL_ID
from paceline_client import Client

from tests.support.waiting import until_blocking

Bars = dict[str, bool]
REAL_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"  # its automatic draft is the demo model
CHAT = [{"role": "user", "content": "What is the capital of France? Say a little about it."}]
MAX_TOKENS = 48
MAX_ATTEMPTS = 10


def labelled(label: str, bars: Bars) -> Bars:
    return {f"{label}: {name}": met for name, met in bars.items()}


def check_automatic_draft(address: str, api_key: str) -> Bars:
    """Send requests that say nothing about speculation. They differ, or lookups would repeat the first answer."""
    with Client(address, api_key=api_key) as client:
        until_blocking(lambda: client.models()[0].drafts, "the router to find the draft worker")
        for attempt in range(MAX_ATTEMPTS):
            response = client.generate(messages=CHAT, temperature=0.7, seed=attempt, max_tokens=MAX_TOKENS)
            authors = Counter(token.proposer_model_id or token.verifier_model_id for token in response.tokens)
            print(f"SDK: {response.text!r}")
            print("tokens: " + ", ".join(f"{count} by {model}" for model, count in authors.items()))
            if has_drafts := any(DEMO_MODEL_ID in model for model in authors):
                break
    return {"the answer has accepted tokens from a draft model:": has_drafts}


def loaded_kernels(processes: Sequence[psutil.Process]) -> set[str]:
    kernels = set()
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            kernels |= set(re.findall(r"kernels/built/(\w+)", " ".join(area.path for area in process.memory_maps())))
    return kernels
