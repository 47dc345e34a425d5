"""The values of ``paceline plan``, and a model and a device alone, pass vLLM's parser and the memory plan."""

from pathlib import Path

import pytest
from paceline.common.config.loading import parse
from paceline.common.config.verifier import VerifierConfig
from paceline.vllm_adapter import arguments

from tests.deploy.helm import rendered
from tests.deploy.plan_kit import DSPARK, EAGLE3, EIGHT_B, SEVENTY_B, WITH_HEAD
from tests.deploy.plan_kit import site_fixture as site_fixture  # noqa: PLC0414
from tests.deploy.test_vllm_pools import GPU
from tests.unit.local.gpu_kit import card
from tests.vllm.test_examples import vllm_verifiers


@pytest.mark.parametrize(("model", "method"), [(EIGHT_B, "dspark"), (WITH_HEAD, "mtp"), (SEVENTY_B, "eagle3")])
def test_planned_values_parse_and_fit(site, model, method, record_property):
    values = site.values(f"{model} --gpu h100-sxm")
    ((written, container),) = vllm_verifiers(rendered(values))
    gpus = int(container["resources"]["limits"][GPU])
    site.use_new_disk()
    site.has_downloaded(model, DSPARK, EAGLE3)
    site.has_gpus(*[card(80)] * gpus)

    def planned_in_pod(*args):
        pool = {"model": model, "device": GPU, "config": {"engine": {"vllm": {"args": args}}}}
        config = parse(VerifierConfig, site.start(rendered({"verifiers": {"main": pool}}), "verifier-main"))
        assert site.log.count("for weights") == gpus
        return config

    length = f"--spec-tokens={written.engine.vllm.num_speculative_tokens}"
    for config in (written, planned_in_pod(*written.engine.vllm.args, length), planned_in_pod(f"-tp={gpus}")):
        args = arguments.build(config, Path(model))
        assert (args.tensor_parallel_size, args.speculative_config["method"]) == (gpus, method)
        assert args.max_model_len is None  # the verifier measures it
    record_property(model, " ".join(written.engine.vllm.args))
