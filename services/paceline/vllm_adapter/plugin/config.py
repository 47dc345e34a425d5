"""Describes the method to vLLM and checks its settings. vLLM imports this in every process that uses the method."""

from vllm.config import SpeculativeConfig
from vllm.v1.worker.gpu.spec_decode.speculator_config import SpeculatorConfig

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.vllm_adapter.plugin.options import parse_options


class PoolSpeculatorConfig(SpeculatorConfig):
    speculator_class = f"{__package__}.speculator.PoolSpeculator"
    supported_options = frozenset({"speculator_options"})

    @classmethod
    def apply_options(cls, spec: SpeculativeConfig) -> None:
        """Fail before the model loads. vLLM reports a ValueError as an invalid configuration."""
        try:
            _refuse_unsupported(spec)
            parse_options(spec.speculator_options).load_trust()
        except InvalidRequest as error:
            raise ValueError(f"speculative method paceline: {error}") from None


def _refuse_unsupported(spec: SpeculativeConfig) -> None:
    if spec.model is not None:
        raise Unsupported("model", got=spec.model, hint="the draft workers load the draft model")
    if spec.draft_sample_method != "greedy":
        raise InvalidRequest("draft_sample_method", expected="greedy", got=spec.draft_sample_method)
    if spec.enable_adaptive_verification:
        raise Unsupported("enable_adaptive_verification", got=True)
    parallel = spec.target_parallel_config
    if parallel is not None and parallel.pipeline_parallel_size > 1:
        hint = "use --tensor-parallel-size"
        raise InvalidRequest("pipeline_parallel_size", expected="1", got=parallel.pipeline_parallel_size, hint=hint)
