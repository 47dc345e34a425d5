"""Feeds the readers seeded mutations of valid files. A reader may accept an input or raise InvalidRequest."""

import json
import logging
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from paceline.autoscaler.capacity_simulator.sweep import Sweep
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.files.prompts import read_prompts
from paceline.common.files.traces import read_trace
from paceline.common.types.errors import InvalidRequest
from paceline.local.spec import ClusterSpec, Configurations
from paceline.router.tenants.auth import load_keys
from paceline.speculation.guardrails.rules import read_rules

HANG_CPU_S = 10.0
_FRAGMENTS = [
    *"\"'[]{},;:|\t\n\r #&*!%@`?<>-.\\0\0\x1b\x85\xa0\u2028\ufeff９é😀",
    *("\r\n", "\n\n", ": ", "- ", "<<: ", "&a ", "*a", "!!int ", "!!bool ", "!!binary ", "---\n", "%YAML ", "${X}"),
    *("null", "true", "off", "NaN", ".inf", "-1", "1e999", "1e308", "0x", "0b_", "1:2:3", "1,234", "9" * 5000),
    *("2024-13-45", "0001-01-01 00:00+23:59", "\\ud83c", "\\U99999999", "[]", "{}", '""', "[" * 2000, "sep=;\n"),
]
_JSON_VALUES = ["null", "true", "7", "1.5", "1e999", '""', '"a"', "[]", "{}", "[[]]", '["a", 1]', '[{"type": []}]']
_CHAT = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": [{"type": "text", "text": "Why?"}]},
    {"role": "assistant", "content": None, "tool_calls": [{"id": "1"}]},
    {"role": "tool", "content": "42"},
]


def _cluster(path: Path) -> None:
    Configurations(ClusterSpec(config=str(path), drafter_checkpoint="none")).check()


def _prompts(path: Path) -> None:
    for prompt in read_prompts(path):
        json.dumps([prompt.messages(), prompt.turns, prompt.references, prompt.label], ensure_ascii=False).encode()


def _trace(path: Path) -> None:
    trace = read_trace(path)
    assert trace.times[0] == 0 <= trace.duration_s
    assert min(trace.prompt_tokens.min(), trace.output_tokens.min()) >= 1
    assert trace.summary().isprintable()


@dataclass(frozen=True, slots=True)
class Sample:
    name: str
    text: str
    read: Callable[[Path], object]


SAMPLES: dict[str, Sequence[Sample]] = {
    "YAML": [
        Sample(
            "router.yaml",
            "verifiers: &a ['a:1', b]\ndrafts: *a\naudit: {folder: 2026-03-01}\ntelemetry:\n  level: off\n",
            lambda path: load(RouterConfig, str(path)),
        ),
        Sample(
            "cluster.yaml",
            "draft:\nverifier:\n  engine: {model_id: 1.10}\nrouter:\n  tenant_content:\n    north.eu: hashes\n",
            _cluster,
        ),
        Sample(
            "guardrails.yaml",
            "version: 1.10\nrules:\n  - &r {name: a, signal: drift, limit: 0.1, action: off}\n  - {<<: *r, name: b}\n",
            lambda path: read_rules(str(path)),
        ),
        Sample(
            "keys.yaml",
            'format_version: 1\npk-live-1234: acme\n"pk-ops-5678":\n  tenant: ops\n  admin: true\n  weight: 3\n',
            lambda path: load_keys(RouterConfig(api_keys_file=str(path))),
        ),
        Sample(
            "question.yaml",
            "workload: {rate: 2}\nsweep:\n  verifiers: [1, 2]\n  plan:\n    - {name: K2, profile.k: 2}\n",
            lambda path: list(load(Sweep, str(path)).variants()),
        ),
    ],
    "prompts": [
        Sample(name, text, _prompts)
        for name, text in {
            "turns.jsonl": '{"turns": ["a", "b"], "system": "s", "category": "c", "answer": "d"}\n{"prompt": "e"}\n',
            "batch.jsonl": json.dumps({"custom_id": "1", "body": {"messages": _CHAT}}) + "\n",
            "sharegpt.json": '[{"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}]',
            "alpaca.json": '[\n{"instruction": "a", "input": "b", "output": "c", "history": [["d", "e"]]},\n"f"\n]',
            "table.csv": 'Title\n\nid,prompt,system\n1,"a, ""b""\nc",s\n2,d,\n',
            "lines.txt": "Why do tides turn?\n\nName three seas, please.\n",
        }.items()
    ],
    "traces": [
        Sample(name, text, _trace)
        for name, text in {
            "azure.csv": "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:15:46.6,7,4\n2023-11-16 18:16,3,1\n",
            "burstgpt.csv": "Timestamp,Model,Request tokens,Response tokens\n3,a,900,40\n9,b,700,0\n",
            "epoch.csv": 'Title\ntime_ms;output;prompt;note\n1741082400000;4;9;"a"\n1741082460000,5;2;7.0;b\n',
            "bare.csv": "0,900,40\n1.5,700,20\n",
            "mooncake.jsonl": '{"timestamp": 0, "input_length": 9, "output_length": 4, "hash_ids": [0]}\n' * 2,
        }.items()
    ],
}


@dataclass(slots=True)
class Outcome:
    accepted: int = 0
    refused: int = 0
    slowest_s: float = 0.0
    failures: list[tuple[int, str]] = field(default_factory=list)  # by seed: a crash, a hang or an unsafe message


def fuzz(reader: str, seeds: range, folder: Path, step: Callable[[], None] = lambda: None) -> Outcome:
    outcome = Outcome()
    with _quiet_and_interruptible():
        for seed in seeds:
            rng = random.Random(seed)  # noqa: S311  # reproducible inputs
            sample = rng.choice(SAMPLES[reader])
            path = folder / sample.name
            path.unlink(missing_ok=True)  # some file systems flush a file that is overwritten
            path.write_bytes(_encode(_mutate(sample.text, rng), rng))
            started = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, HANG_CPU_S)
            try:
                sample.read(path)
                outcome.accepted += 1
            except InvalidRequest as error:
                outcome.refused += 1
                if not str(error).isprintable():
                    outcome.failures.append((seed, f"control characters in {str(error)!r}"))
            except Exception as error:  # noqa: BLE001  # this is what the fuzzer looks for
                outcome.failures.append((seed, repr(error)[:200]))
            outcome.slowest_s = max(outcome.slowest_s, time.process_time() - started)
            step()
    return outcome


@contextmanager
def _quiet_and_interruptible() -> Iterator[None]:
    def interrupt(*_: object) -> NoReturn:
        raise RuntimeError(f"no result after {HANG_CPU_S:g} s of CPU time")

    previous = signal.signal(signal.SIGPROF, interrupt)
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous)
        logging.disable(logging.NOTSET)


def _mutate(text: str, rng: random.Random) -> str:
    for _ in range(rng.choice((1, 1, 2, 4))):
        start = rng.randint(0, len(text))
        end = min(len(text), start + rng.choice((0, 0, 1, 3, 20)))
        match rng.randrange(6):
            case 0:
                new = ""
            case 1:
                new = text[rng.randint(0, len(text)) :][: rng.randint(1, 80)]
            case 2:
                new = text[start:end].swapcase() * rng.choice((1, 2, 50))
            case 3 if (colon := text.find(": ", start)) >= 0:  # a value of another type, in valid syntax
                start = colon + 2
                end = next((index for index in range(start, len(text)) if text[index] in ",}\n"), len(text))
                new = rng.choice(_JSON_VALUES)
            case _:
                new = rng.choice(_FRAGMENTS)
        text = text[:start] + new + text[end:]
    return text


def _encode(text: str, rng: random.Random) -> bytes:
    content = text.encode(rng.choice(["utf-8"] * 12 + ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"]))
    if rng.random() < 0.1:
        index = rng.randint(0, len(content))
        return content[:index] + rng.randbytes(rng.randint(0, 3)) + rng.choice((b"", content[index:]))
    return content
