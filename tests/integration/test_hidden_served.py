"""Hidden-state drafters in a cluster: features use their own stream, drafts go via the router, output is unchanged.

The drafters' weights are random, so their drafts are rejected, which is the harder case for losslessness.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from paceline.common.config.draft import DraftConfig, HiddenDrafterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.runtime.rpc.trust import OPEN, Connect
from paceline.common.types.errors import InvalidRequest
from paceline.verifier.assembly import load
from paceline_client import AsyncClient, Speculation

from bench.lib.small_cluster import small_cluster
from tests.unit.drafters.hidden_folder import DEMO, demo_drafter, demo_eagle

pytestmark = pytest.mark.model

OFF = Speculation(mode="off")
PROMPTS = ("Once upon a time there was", "Count: one, two, three, four, one, two, three,")
TOKENS = 24

LONG_WAIT_MS = 1000.0  # long enough for features to arrive on a busy machine; some rounds wait in vain


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return demo_drafter(tmp_path_factory.mktemp("drafters") / "tiny-dspark")


@pytest.fixture(scope="module")
def eagle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return demo_eagle(tmp_path_factory.mktemp("drafters") / "tiny-eagle3")


def configs(
    folder: Path, *, projector: bool = True, name: str = "dspark", wait_ms: float = LONG_WAIT_MS
) -> tuple[VerifierConfig, DraftConfig]:
    projectors = (str(folder),) if projector else ()
    target = VerifierConfig(
        engine=TargetEngineConfig(model=DEMO, kv_tokens=4096), projectors=projectors, step_tokens=32
    )
    hidden = HiddenDrafterConfig(checkpoint=str(folder), context_tokens=1024, wait_ms=wait_ms)
    drafters = ("ngram", name, "auto")
    return target, DraftConfig(engine=None, drafters=drafters, default_drafter=name, hidden=hidden)


async def generate_all(client: AsyncClient, **options: Any) -> list[Any]:
    """Generate for both prompts concurrently. The second needs chunked prefill."""
    prompts = [PROMPTS[0], " ".join(PROMPTS[1:] * 12)]
    requests = [client.generate(prompt, max_tokens=TOKENS, seed=11, ignore_eos=True, **options) for prompt in prompts]
    return list(await asyncio.gather(*requests))


def drafting(drafter: str = "dspark") -> Speculation:
    return Speculation(mode="fixed", max_draft_tokens=4, drafter=drafter)


def unreachable(address: str) -> AbstractAsyncContextManager[grpc.aio.Channel]:
    """Connect to a closed port, so that features never arrive."""
    del address
    return OPEN.channel("127.0.0.1:1")


@asynccontextmanager
async def flaky(address: str) -> AsyncIterator[grpc.aio.Channel]:
    """Open a channel that closes after 150 ms, on every reconnect."""
    async with OPEN.channel(address) as channel:
        asyncio.get_running_loop().call_later(0.15, lambda: asyncio.ensure_future(channel.close()))
        yield channel


@pytest.mark.parametrize("temperature", [0.0, 1.0])
async def test_dspark_drafts_and_the_output_matches_plain_decoding(folder: Path, temperature: float) -> None:
    async with small_cluster(*configs(folder)) as (_, client):
        plain = await generate_all(client, temperature=temperature, speculation=OFF)
        for drafter in ("dspark", "auto", ""):
            drafted = await generate_all(client, temperature=temperature, speculation=drafting(drafter))
            assert [output.token_ids for output in drafted] == [output.token_ids for output in plain]
            if drafter != "auto":  # auto may prefer another drafter
                assert all(output.speculation.drafted_tokens > TOKENS for output in drafted)
        auto = await generate_all(client, temperature=temperature)  # the defaults
        assert [output.token_ids for output in auto] == [output.token_ids for output in plain]
        rejection = await generate_all(
            client, temperature=temperature, verification_mode="rejection", speculation=drafting()
        )
        assert all(
            output.speculation.drafted_tokens > TOKENS and len(output.token_ids) == TOKENS for output in rejection
        )


async def test_eagle3_drafts_and_the_output_matches_plain_decoding(eagle: Path) -> None:
    async with small_cluster(*configs(eagle, name="eagle3")) as (_, client):
        for temperature in (0.0, 1.0):
            plain = await generate_all(client, temperature=temperature, speculation=OFF)
            drafted = await generate_all(client, temperature=temperature, speculation=drafting("eagle3"))
            assert [output.token_ids for output in drafted] == [output.token_ids for output in plain]
            assert all(output.speculation.drafted_tokens > TOKENS for output in drafted)


@pytest.mark.parametrize("connect", [unreachable, flaky])
async def test_missing_or_interrupted_features_do_not_change_the_output(folder: Path, connect: Connect) -> None:
    async with small_cluster(*configs(folder, wait_ms=1.0), connect=connect) as (_, client):
        plain = await generate_all(client, temperature=1.0, speculation=OFF)
        drafted = await generate_all(client, temperature=1.0, speculation=drafting())
    assert [output.token_ids for output in drafted] == [output.token_ids for output in plain]
    if connect is unreachable:
        assert not any(output.speculation.drafted_tokens for output in drafted)


async def test_a_verifier_without_features_uses_another_drafter(folder: Path) -> None:
    async with small_cluster(*configs(folder, projector=False)) as (_, client):
        plain = await generate_all(client, temperature=0.0, speculation=OFF)
        drafted = await generate_all(client, temperature=0.0, speculation=Speculation(mode="fixed", max_draft_tokens=4))
        models = await client.models()
    assert [output.token_ids for output in drafted] == [output.token_ids for output in plain]
    assert models[0].drafters == ("auto", "ngram")
    assert drafted[1].speculation.accepted_tokens  # n-gram lookup matches the repetitive prompt


def test_a_drafter_trained_for_another_target_is_rejected(folder: Path) -> None:
    target, _ = configs(folder)
    other = target.model_copy(update={"engine": TargetEngineConfig(model="demo@layers=3", kv_tokens=256)})
    with pytest.raises(InvalidRequest, match=r"projectors: expected drafters for .*trained for another target"):
        load(other, print)
