from tests.e2e.learning import check_a_first_drafter_is_learned
from tests.vllm.cpu_settings import CPU_ARGS


async def test_a_first_drafter_is_learned_from_a_vllm_verifiers_traffic(tmp_path):
    await check_a_first_drafter_is_learned(tmp_path, engine="vllm", engine_args=CPU_ARGS, dtype="float32")
