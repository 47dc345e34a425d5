"""A draft worker loads and unloads versions."""

import asyncio
import fcntl
import gc
import os
import shutil
import tempfile
import threading
from functools import partial

import pytest
import torch
from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import Unavailable
from paceline.draft.engine_thread import EngineThread
from paceline.draft.merged_copy import delete_abandoned_copies
from paceline.draft.room import VersionSize
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.versions.folder import LearningFolder
from paceline.engine.backends.registry import select_backend
from paceline.engine.torch_engine import TorchEngine

from tests.support.waiting import PATIENCE_S, until
from tests.unit.drafters.hidden_folder import demo_drafter
from tests.unit.training.learner.draft_models import (
    check_a_version_comes_and_goes,
    count_instances,
    following,
    publish,
    save_model,
    save_random_adapter,
)


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The process's temporary folder."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return tmp_path / "tmp"


async def test_a_version_drafts_with_its_own_weights_and_leaves_nothing_behind(tmp_path, temporary, monkeypatch):
    select_backend(torch.float32, torch.device("cpu"))  # so that the kernels are not compiled again in the new cache
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    await check_a_version_comes_and_goes(tmp_path, {}, partial(count_instances, TorchEngine))
    assert not list(temporary.glob("paceline-*"))
    for pattern in ("packed/*.weights", "references/*"):
        assert len(list((tmp_path / "home").glob(pattern))) == 1  # the base model's


def test_only_the_copies_of_dead_workers_are_deleted(temporary):
    for name in ("paceline-version-dead", "paceline-version-live", "other"):
        (temporary / name / "model").mkdir(parents=True)
    descriptor = os.open(temporary / "paceline-version-live", os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    delete_abandoned_copies()
    os.close(descriptor)
    assert {path.name for path in temporary.iterdir()} == {"paceline-version-live", "other"}


async def test_a_worker_without_room_says_so_and_drafts_on(tmp_path, caplog):
    folder, draft = LearningFolder(tmp_path / "learn"), save_model(tmp_path / "draft")
    save_random_adapter(draft, folder.versions / "learned-1")
    publish(folder, serving=1)
    config = DraftConfig(engine={"model": draft, "kv_tokens": 512}, learn_folder=str(folder.root))
    async with following(config, free_bytes=lambda _: 1 << 17) as running:
        assert "cpu has 0.1 MiB free" in running.loader.shortage()
        await until(lambda: "cpu has 0.1 MiB free" in caplog.text, "the warning")
        assert (await running.propose("model", (1, 2))).proposer_model_id == "draft"


@pytest.mark.parametrize(
    ("free", "num_loaded", "expected"),
    [(10**9, 0, 65_536), (240_000, 0, 16_000), (120_000, 1, 16_000), (102_560, 0, 2048)],
)
def test_versions_get_equal_caches_from_the_memory_that_is_left(free, num_loaded, expected):
    size = VersionSize("cuda", weight_bytes=100_000, token_bytes=1, max_tokens=65_536)
    assert size.cache_tokens(free, num_loaded) == expected
    with pytest.raises(Unavailable, match="add memory"):
        size.cache_tokens(102_559, num_loaded)


async def test_hidden_versions_share_the_targets_tensors_and_are_freed(tmp_path):
    folder, target = LearningFolder(tmp_path / "learn"), save_model(tmp_path / "target")
    base = demo_drafter(tmp_path / "base", name=target)
    for number in (1, 2):
        shutil.copytree(base, folder.versions / f"learned-{number}")

    def addresses():
        # The collector also lists networks that are not initialised.
        networks = (each for each in gc.get_objects() if type(each) is HiddenDrafter and hasattr(each, "config"))
        own = (each for each in networks if each.config.target_model == target)
        return [(each.embed_tokens.data_ptr(), each.lm_head.data_ptr()) for each in own]

    hidden = {"checkpoint": str(base), "target": target, "context_tokens": 256}
    async with following(DraftConfig(hidden=hidden, learn_folder=str(folder.root))) as running:
        assert not running.loader.shortage()
        (own,) = addresses()
        publish(folder, serving=1, canary=2)
        await running.until_loaded(1, 2)
        assert addresses() == [own] * 3
        publish(folder, serving=2)
        await until(lambda: addresses() == [own] * 2, "its memory to be freed")


async def test_a_draft_that_waits_for_a_load_is_not_hung():
    thread, gate = EngineThread(), threading.Event()
    load = asyncio.create_task(thread.load(partial(gate.wait, PATIENCE_S)))
    draft = asyncio.create_task(thread.run(lambda: None, limit_s=0.001))
    done, _ = await asyncio.wait([draft], timeout=0.05)
    gate.set()
    await asyncio.gather(load, draft, return_exceptions=True)
    thread.close()
    assert not done
