"""The case that counts the Python calls of the services' cores in virtual time, which no processor changes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from bench.lib.checkout import checkout_environment
from bench.serving.pace.baseline import checkouts
from bench.serving.pace.replayed import recorded_answers

_COUNTER = Path(__file__).with_name("call_counter.py").read_text(encoding="utf-8")
_TIMEOUT_S = 600.0


async def measure(arguments: Namespace) -> bool:
    print("Python calls per request and round, without engines, protobuf, asyncio, observers and frontends")
    with recorded_answers(arguments) as path:
        for side, checkout in checkouts(arguments).items():
            command = [sys.executable, "-c", _COUNTER, str(path)]
            environment = checkout_environment(checkout)
            output = await asyncio.to_thread(
                subprocess.check_output, command, cwd=checkout, env=environment, text=True, timeout=_TIMEOUT_S
            )
            print(f"\n{side}:\n{output}", end="", flush=True)
    return True
