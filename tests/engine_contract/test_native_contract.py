import pytest
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.verifier.assembly import load

from tests.engine_contract.harness import KV_TOKENS, STEP_TOKENS, save_target
from tests.engine_contract.suite import VerifierContract


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tiny")
    model = save_target(folder)
    engine = TargetEngineConfig(model=str(folder), dtype="float32", kv_tokens=KV_TOKENS)
    config = VerifierConfig(engine=engine, step_tokens=STEP_TOKENS)
    return config, load(config, lambda line: None), model


class TestNativeEngine(VerifierContract):
    pass
