"""Agents' conversations, from .jsonl.gz files with {"messages": [{"role", "content"}, …]} on each line."""

import gzip
import json
from argparse import ArgumentParser
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import tokenizer_files

TOKENIZER_MODEL = "HuggingFaceTB/SmolLM3-3B"
END = "<|im_end|>"

Message = dict[str, str]
Conversation = list[Message]


def add_folder_argument(options: ArgumentParser) -> None:
    options.add_argument("transcripts", type=Path, help='a folder of .jsonl.gz files of {"messages": [...]} lines')


def read_sets(folder: Path) -> dict[str, list[Conversation]]:
    sets = {}
    for path in sorted(folder.glob("*.jsonl.gz")):
        with gzip.open(path, "rt", encoding="utf-8") as lines:
            sets[path.name.removesuffix(".jsonl.gz")] = [json.loads(line)["messages"] for line in lines]
    if not sets:
        raise SystemExit(f"{folder}: expected .jsonl.gz files with a conversation on each line")
    return sets


def agent_tokenizer_files() -> dict[str, bytes]:
    return tokenizer_files(resolver.tokenizer_folder(TOKENIZER_MODEL, lambda _: None))
