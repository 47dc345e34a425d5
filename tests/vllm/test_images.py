"""Images on vLLM, through its own processors, behind a real router with default settings."""

import pytest
import pytest_asyncio
from paceline.common.types.messages import HEAD
from paceline.local.cluster import ClusterSpec
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import KILLABLE, PATIENT, hosted_cluster, logs_on_failure
from tests.integration.image_cases import *  # noqa: F403
from tests.integration.image_cases import ask, cached_tokens, require_reference
from tests.models.vision_kit import as_request, noise, save_qwen, save_smolvlm, user
from tests.support.http_clients import plain_http_client
from tests.vllm.cpu_settings import CPU_ARGS


def cluster_of(tiny, **options):
    settings = (*PATIENT, "verifier.images.max_tokens=80", f"verifier.cache.folder={tiny.folder}/../prefixes")
    spec = ClusterSpec(
        model=str(tiny.folder),
        engine="vllm",
        engine_args=(*CPU_ARGS, "--max-model-len=2048"),
        draft_model="auto",
        restart=KILLABLE,
        settings=settings,
        **options,
    )
    return hosted_cluster(spec)


@pytest.fixture(scope="module", params=[save_smolvlm, save_qwen], ids=["smolvlm", "qwen3_5"])
def tiny(request, tmp_path_factory):
    return request.param(tmp_path_factory.mktemp("vision") / "target")


@pytest.fixture(scope="module")
def hosted(tiny):
    with cluster_of(tiny) as cluster:
        yield cluster


@pytest_asyncio.fixture
async def http(hosted):
    await hosted.until_healthy()
    async with logs_on_failure(hosted.log_tails), plain_http_client(hosted.http) as client:
        yield client


async def test_a_restarted_verifier_loads_an_images_blocks_and_never_those_of_another(tiny, hosted, http):
    first, other = ([user(noise(seed), "Describe it in many words. " * 42)] for seed in (21, 22))
    await ask(http, first)
    await hosted.drain("verifier-0")
    await hosted.kill("verifier-0")
    await hosted.until_healthy()
    assert cached_tokens(await ask(http, other)) == 0
    body = await ask(http, first)
    assert cached_tokens(body) > 100
    require_reference(tiny, first, body)


async def test_the_head_is_accepted_as_often_after_an_image(tmp_path):
    tiny = save_qwen(tmp_path / "target", damping=0.004)
    options = {"max_tokens": 60, "temperature": 0.0, "ignore_eos": True}  # vLLM's heads draft greedily
    with cluster_of(tiny) as hosted:
        async with logs_on_failure(hosted.log_tails), AsyncClient(hosted.address) as client:
            lengths = []
            for chat in ([user("Go on.")], [user(noise(1, (128, 96)), "Go on.")]):
                speculation = Speculation("fixed", 3, HEAD)
                response = await client.generate(messages=as_request(chat), speculation=speculation, **options)
                lengths.append(len(response.tokens) / response.speculation.rounds)
    assert lengths[0] > 2
    assert lengths[1] >= 0.9 * lengths[0]
