import gc
import json

from vllm.distributed import cleanup_dist_env_and_memory

from tests.e2e.learning import check_a_draft_model_is_fine_tuned, check_a_first_drafter_is_learned
from tests.unit.training.learner.draft_models import check_a_version_comes_and_goes
from tests.vllm.cpu_settings import CPU_ARGS


async def test_a_first_drafter_is_learned_from_a_vllm_verifiers_traffic(tmp_path):
    await check_a_first_drafter_is_learned(tmp_path, engine="vllm", engine_args=CPU_ARGS, dtype="float32")


async def test_a_draft_model_on_vllm_is_fine_tuned(tmp_path):
    settings = (
        "draft.engine.name=vllm",
        f"draft.engine.vllm.args={json.dumps(CPU_ARGS)}",
        "draft.engine.kv_tokens=4096",
    )
    await check_a_draft_model_is_fine_tuned(tmp_path, *settings)


async def test_a_version_runs_beside_the_draft_model_which_outlives_it(tmp_path):
    def count_models():
        gc.unfreeze()  # frozen objects are not listed
        return sum(type(each).__name__ == "ParallelLMHead" for each in gc.get_objects())

    try:
        await check_a_version_comes_and_goes(tmp_path, {"name": "vllm", "vllm": {"args": CPU_ARGS}}, count_models)
    finally:
        cleanup_dist_env_and_memory()
