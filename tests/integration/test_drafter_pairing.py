"""Drafters pair with targets by vocabulary and draft by default; otherwise the reason is reported."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from paceline.cli.operations.status import STATUS_PATH, unused_drafter_lines
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.types.vocabulary import MAX_PADDING, VocabularyDigest
from paceline.common.types.workers import DrafterInfo, DraftInfo, VerifierInfo
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.local.cluster import ClusterSpec, LocalWorkers
from paceline_client import AsyncClient, Speculation
from transformers import LlamaConfig

from bench.lib.small_cluster import small_cluster
from tests.models.engine_tiny import tiny_model
from tests.support.waiting import until

TARGET = "fake:eos=0,step_ms=1"


def draft_model(folder: Path, *, swapped: bool) -> str:
    """A model with the target's tokenizer re-saved, one added token and a padded embedding."""
    sizes = {"vocab_size": 320, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
    tiny_model(LlamaConfig.from_dict(sizes | {"num_attention_heads": 2}), torch.bfloat16).save_pretrained(folder)
    tokenizer = json.loads(fake_tokenizer_files()["tokenizer.json"])
    if swapped:
        tokenizer["model"]["vocab"] |= {"a": 98, "b": 97}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer, indent=2))
    (folder / "tokenizer_config.json").write_text(json.dumps({"pad_token": "<pad>"}))
    return str(folder)


async def until_drafted_by(client: AsyncClient, expected: str, *, drafter: str = "") -> None:
    plain = await client.generate("ab", temperature=0, max_tokens=32, speculation=Speculation("off"))

    async def drafted() -> bool:
        speculation = Speculation("fixed", 3, drafter, continuations=expected == "continuation")
        async with client.stream("ab", temperature=0, max_tokens=32, speculation=speculation) as stream:
            chunks = [chunk async for chunk in stream]
        assert "".join(chunk.text for chunk in chunks) == plain.text
        return any(chunk.drafted and chunk.drafter == expected for chunk in chunks)

    await until(drafted, f"drafts by {expected}")


@pytest.mark.parametrize(("engine", "expected"), [(EngineConfig(model="fake:eos=0"), "model"), (None, "continuation")])
async def test_configured_drafters_draft_by_default(engine: EngineConfig | None, expected: str) -> None:
    async with small_cluster(TARGET, DraftConfig(engine=engine)) as (_, client):
        await until_drafted_by(client, expected)


async def test_a_resaved_and_padded_tokenizer_pairs(tmp_path: Path) -> None:
    model = draft_model(tmp_path, swapped=False)
    LocalWorkers(ClusterSpec(model=TARGET, draft_model=model)).prepare(lambda line: None)
    async with small_cluster(TARGET, DraftConfig(engine=EngineConfig(model=model))) as (http, client):
        await until_drafted_by(client, "model", drafter="model")
        assert unused_drafter_lines((await http.get(STATUS_PATH)).json()) == []


async def test_lookup_drafters_take_over_when_the_draft_model_is_incompatible(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    engine = EngineConfig(model=draft_model(tmp_path, swapped=True))
    async with small_cluster(TARGET, DraftConfig(engine=engine)) as (http, client):
        await until_drafted_by(client, "continuation")
        await until_drafted_by(client, "continuation", drafter="auto")
        lines = unused_drafter_lines((await http.get(STATUS_PATH)).json())
    reason = "its tokenizer maps ids to different tokens than the target's"
    assert lines == [f"drafter model is unused for {TARGET}: {reason}"]
    assert caplog.text.count(reason) == 1


async def test_another_vocabulary_pairs_once_the_worker_knows_its_target(tmp_path: Path) -> None:
    config = DraftConfig(engine=EngineConfig(model=draft_model(tmp_path, swapped=True)), target=TARGET)
    async with small_cluster(TARGET, config) as (http, client):
        await until_drafted_by(client, "model", drafter="model")
        assert unused_drafter_lines((await http.get(STATUS_PATH)).json()) == []


@pytest.mark.parametrize("swapped", [False, True])
def test_up_says_whether_it_translates_a_draft_model(tmp_path: Path, swapped: bool) -> None:
    lines: list[str] = []
    LocalWorkers(ClusterSpec(model=TARGET, draft_model=draft_model(tmp_path, swapped=swapped))).prepare(lines.append)
    assert any("its drafts are translated" in line for line in lines) == swapped


def digest(size: int) -> VocabularyDigest:
    return VocabularyDigest.of({index: f"t{index}" for index in range(size)})


@pytest.mark.parametrize(("extra", "fits"), [(0, True), (1, True), (MAX_PADDING, True), (MAX_PADDING + 1, False)])
def test_either_vocabulary_may_be_padded(extra: int, fits: bool) -> None:
    short, long = digest(2000), digest(2000 + extra)
    assert (not short.mismatch(long), not long.mismatch(short)) == (fits, fits)


VERIFIER = VerifierInfo("i", "m", "f", "c", 10, 64, "file", sampler_version="1", vocabulary=digest(10))


def test_workers_without_a_vocabulary_digest_pair_by_file_hash() -> None:
    assert DrafterInfo("model", "file").fits(VERIFIER)
    assert DrafterInfo("model", "file", vocabulary=digest(10)).fits(replace(VERIFIER, vocabulary=None))
    worker = DraftInfo("i", (DrafterInfo("ngram"), DrafterInfo("auto", "other"), DrafterInfo("model", "other")), "auto")
    assert worker.drafter_for("", VERIFIER) == DrafterInfo("ngram")
    assert "tokenizer.json differs" in worker.unused("", VERIFIER)[0].reason


@pytest.mark.parametrize(
    ("default", "verifier", "reason"),
    [
        ("", VERIFIER, "not among the verifier's `projectors`"),
        ("", replace(VERIFIER, sampler_version="2"), "sampler version is 1 and the verifier's is 2"),
        ("ngram", replace(VERIFIER, projectors=("p",)), "the default drafter is ngram"),
        ("typo", replace(VERIFIER, projectors=("p",)), "typo, which is not available"),
    ],
)
def test_other_reasons_for_an_unused_drafter(default: str, verifier: VerifierInfo, reason: str) -> None:
    info = DraftInfo(
        "i", (DrafterInfo("dspark", "file", True, "p"), DrafterInfo("ngram")), "dspark", sampler_version="1"
    )
    assert reason in info.unused(default, verifier)[0].reason
