"""KV capacity follows available memory: in a cgroup, in an engine and across a local cluster."""

import json
from pathlib import Path
from typing import Any

import pytest
from paceline.common.config.loading import parse
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.engine.kv_cache.capacity import KvBudget
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.kv_cache.plan import KvCosts, KvDemand, plan_cache
from paceline.engine.kv_cache.shapes import CacheShape
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local.memory import MemoryPlan, plan_memory
from paceline.local.spec import ClusterSpec
from paceline.verifier.assembly import load
from tokenizers import Tokenizer, decoders, models

from tests.unit.drafters.hidden_kit import write_target

GIB = 1 << 30
DENSE = KvCosts(CacheShape.without_layers(128 << 10))
V2 = {"memory.max": 6 * GIB, "memory.current": 5 * GIB, "memory.stat": f"active_file {GIB}\ninactive_file {2 * GIB}"}
V1 = {"memory.limit_in_bytes": 6 * GIB, "memory.usage_in_bytes": 3 * GIB, "memory.stat": f"total_active_file {GIB}"}


@pytest.mark.parametrize(
    ("cgroup", "folder", "files", "gib"),
    [
        ("", "", {}, 15),
        ("0::/", "", V2, 3),
        ("0::/", "", {"memory.max": "max"}, 15),
        ("0::/pod/container", "pod", V2, 3),
        ("4:memory:/job\n0::/", "memory/job", V1, 3),
        ("4:memory:/docker/abc", "memory", V1, 3),
        ("4:memory:/", "memory", {"memory.limit_in_bytes": 2**63 - 4096}, 15),
    ],
)
def test_available_memory(tmp_path: Path, cgroup: str, folder: str, files: dict[str, object], gib: int) -> None:
    tree = {f"sys/fs/cgroup/{folder}/{name}": content for name, content in files.items()}
    tree |= {"proc/meminfo": f"MemAvailable: {16 << 20} kB", "proc/self/status": f"RssFile:\t{1 << 20} kB"}
    for name, content in {**tree, "proc/self/cgroup": cgroup}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert available_bytes(tmp_path) == gib * GIB


@pytest.mark.parametrize(
    ("gib", "on_host", "tokens"),
    [(4, True, 12288), (5, False, 32768), (500, True, 65536), (2.4, True, 4096), (2.5, True, 4096)],
)
def test_capacity(gib: float, on_host: bool, tokens: int) -> None:
    budget = KvBudget(host_reserved_bytes=GIB)
    assert plan_cache(DENSE, KvDemand(8192), budget, int(gib * GIB), on_host=on_host).tokens == tokens


@pytest.mark.parametrize(
    ("threads", "context", "tokens"), [(31, 8192, 65536), (64, 65536, 262144), (64, 131072, 65536), (64, None, 65536)]
)
def test_a_large_team_gets_more_capacity_but_the_same_context(threads: int, context: int | None, tokens: int) -> None:
    assert plan_cache(DENSE, KvDemand(context, threads=threads), KvBudget(), 500 * GIB, on_host=True).tokens == tokens


def test_a_verifier_stays_within_its_budget(tmp_path: Path) -> None:
    folder = write_target(tmp_path)
    tokenizer = Tokenizer(models.BPE({"a": 0, "?": 1}, []))  # it must fit the target's small vocabulary
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.save(str(folder / "tokenizer.json"))
    token_bytes = footprint(LocalModel(folder, ""), "bfloat16").kv_per_token
    lines: list[str] = []

    def capacity(cache_bytes: int, **engine: int) -> int:
        values = {"engine": {"model": str(folder), **engine}, "cache": {"memory_bytes": cache_bytes}}
        return load(parse(VerifierConfig, values), lines.append).engine.info.kv_tokens

    assert capacity(0, kv_max_bytes=800 * token_bytes) == 800
    assert any(line.startswith(f"KV cache: 800 tokens, {816 * token_bytes} bytes") for line in lines)  # one zero page
    assert capacity(1 << 60, kv_tokens=512) == 512
    with pytest.raises(InvalidRequest, match=r"at least 256 tokens.*lower cache\.memory_bytes"):
        capacity(1 << 60)
    assert capacity(0, kv_max_bytes=208 * token_bytes, context_length=200) == 208
    with pytest.raises(
        InvalidRequest, match=r"for 209 tokens needs .* holds 208 tokens; use engine.context_length 128"
    ):
        capacity(0, kv_max_bytes=208 * token_bytes, context_length=209)


def test_a_local_cluster_divides_memory(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"num_hidden_layers": 32, "hidden_size": 1024}))  # 128 KiB a token
    with (tmp_path / "model.safetensors").open("wb") as sparse:
        sparse.truncate(GIB)

    def plan(gib: float, *settings: str, **fields: Any) -> MemoryPlan:
        spec = ClusterSpec(model="m", settings=settings, **fields)
        return plan_memory(spec, {"m": LocalModel(tmp_path, "m")}, int(gib * GIB))

    # Three verifiers take 3 GiB for weights, 3 for prefix caches and 0.75 for tokenizers; processes and Ray take 1.25.
    assert plan(14, verifiers=3, drafts=0) == {"verifier": {"engine.kv_max_bytes": GIB}}
    with pytest.raises(InvalidRequest, match=r"3\.00 GiB for models.*7\.00 GiB available"):
        plan(7, verifiers=3, drafts=0)
    assert plan(1, "verifier.engine.kv_tokens=4096") == {}
    fixed = "verifier.engine.kv_tokens=8192"
    assert plan(7.75, fixed, "draft.auto_weights=false", draft_model="m") == {"draft": {"engine.kv_max_bytes": GIB}}
    assert plan(7.75, fixed, draft_model="m") == plan(7.75, fixed, draft_model="m", draft_weights="int8")
    assert plan(1, "verifier.engine.device=cuda", verifiers=2) == {"verifier": {"engine.kv_memory_fraction": 0.4}}
