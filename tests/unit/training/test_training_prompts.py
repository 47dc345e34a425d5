"""Training prompts: every domain is deterministic, free of duplicates, well-formed and large enough."""

import json
import re
from itertools import islice, repeat
from pathlib import Path
from random import Random

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.training.prompts import DOMAINS, prompts
from paceline.training.prompts.__main__ import main
from paceline.training.prompts.mixing import interleave, shuffled
from paceline.training.prompts.resources import load_blocks, load_lines

COUNT = 600
BENCH = Path(__file__).parents[3] / "bench" / "prompts"


@pytest.mark.parametrize("domain", DOMAINS)
def test_prompts_depend_only_on_count_and_seed(domain: str) -> None:
    generated = list(prompts(domain, COUNT, 7))
    assert generated == list(prompts(domain, COUNT, 7))
    assert generated[:50] == list(prompts(domain, 50, 7))
    assert generated != list(prompts(domain, COUNT, 8))


@pytest.mark.parametrize("domain", DOMAINS)
def test_first_turns_are_distinct(domain: str) -> None:
    openings = [" ".join(item["turns"][0].casefold().split()) for item in prompts(domain, COUNT, 0)]
    assert len(openings) == COUNT
    assert len(set(openings)) == COUNT


@pytest.mark.parametrize("domain", DOMAINS)
def test_turns_are_well_formed(domain: str) -> None:
    for item in prompts(domain, COUNT, 1):
        assert set(item) == {"turns"}
        assert 1 <= len(item["turns"]) <= 3
        for turn in item["turns"]:
            assert turn
            assert turn == turn.strip()
            assert len(turn) < 4_000
            assert turn.isprintable() or "\n" in turn
            assert turn.count("```") % 2 == 0


def _ngrams(turn: str) -> set[tuple[str, ...]]:
    words = re.findall(r"[a-z0-9_']+", turn.lower())
    return {tuple(words[i : i + 8]) for i in range(len(words) - 7)}


@pytest.mark.parametrize("domain", DOMAINS)
def test_no_prompt_shares_an_8_gram_with_the_benchmark_prompts(domain: str) -> None:
    benchmark_turns = [
        json.loads(line)["turns"] for path in BENCH.glob("*.jsonl") for line in path.read_text().splitlines()
    ]
    assert benchmark_turns
    benchmark_ngrams = {gram for turns in benchmark_turns for turn in turns for gram in _ngrams(turn)}
    for item in prompts(domain, COUNT, 0):
        for turn in item["turns"]:
            assert not benchmark_ngrams & _ngrams(turn)


def test_most_chats_have_a_second_turn() -> None:
    generated = list(prompts("chat", 1_000, 0))
    assert 600 <= sum(len(item["turns"]) > 1 for item in generated) < 1_000


@pytest.mark.parametrize("domain", ["code", "code-docstring", "chat"])
def test_domain_has_thousands_of_prompts(domain: str) -> None:
    assert len({item["turns"][0] for item in prompts(domain, 3_000, 0)}) == 3_000


@pytest.mark.parametrize(
    ("min_entries", "entries"),
    [
        (450, load_lines("code_tasks")),
        (120, load_lines("code_questions")),
        (40, load_blocks("code_snippets")),
        (500, load_lines("chat_written") + load_lines("chat_asked")),
    ],
)
def test_entries_are_numerous_and_distinct(min_entries: int, entries: tuple[str, ...]) -> None:
    assert len({item.partition(" | ")[0].casefold() for item in entries}) == len(entries)
    assert len(entries) >= min_entries


def test_no_slot_is_left_unfilled() -> None:
    for item in prompts("chat", 2_000, 0):
        for turn in item["turns"]:
            assert not re.search(r"\{\w+\}|\b[Aa] (honest|[aeio]\w+ (e-mail|letter|message))| {2}", turn)


def test_errors_name_the_argument() -> None:
    with pytest.raises(InvalidRequest, match=r"domain: expected one of .*, got 'poetry'"):
        prompts("poetry", 1, 0)
    with pytest.raises(InvalidRequest, match="count: expected 0 or more, got -1"):
        prompts(DOMAINS[0], -1, 0)


def test_command_writes_one_file_per_domain(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--count", "20", "--seed", "3", "--out", str(tmp_path)]) == 0
    assert {path.name for path in tmp_path.iterdir()} == {f"{domain}.jsonl" for domain in DOMAINS}
    for domain in DOMAINS:
        written = (tmp_path / f"{domain}.jsonl").read_text(encoding="utf-8").splitlines()
        assert [json.loads(line) for line in written] == list(prompts(domain, 20, 3))
    assert capsys.readouterr().out.count(".jsonl: 20 prompts") == len(DOMAINS)


def test_command_reports_invalid_arguments(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--count", "-1", "--out", str(tmp_path)]) == 2
    assert "count: expected 0 or more" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_interleave_yields_every_item_and_survives_exhausted_streams() -> None:
    blended = interleave(Random(1), (1.0, iter("abc")), (9.0, repeat("x")))
    first = list(islice(blended, 200))
    assert [item for item in first if item != "x"] == ["a", "b", "c"]
    assert sorted(interleave(Random(1), (1.0, iter("abc")), (9.0, iter("de")))) == list("abcde")


def test_shuffled_returns_a_permuted_copy() -> None:
    items = tuple(range(20))
    assert sorted(shuffled(Random(0), items)) == list(items)
    assert shuffled(Random(0), items) != list(items)
