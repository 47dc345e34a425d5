"""Which of vLLM's speculative configurations a verifier accepts."""

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.resolver import LocalModel
from paceline.vllm_adapter.head import checked_options, locate


def test_shorthands_are_merged_and_other_options_pass_through():
    assert checked_options(None, {"method": None}) is None
    assert checked_options({"enforce-eager": True}, {"method": "mtp"}) == {"enforce_eager": True, "method": "mtp"}
    with pytest.raises(InvalidRequest, match="one value"):
        checked_options({"method": "dspark"}, {"method": "mtp"})


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"method": "ngram"}, "method"),
        ({"method": "eagle3"}, "model"),
        ({"enable-adaptive-verification": True}, "enable_adaptive_verification"),
        ({"rejection_sample_method": "synthetic"}, "rejection_sample_method"),
        ({"rejection_sample_method": "fly"}, "rejection_sample_method"),
        ({"num_speculative_tokens": "3"}, "num_speculative_tokens"),
        ({"num_speculative_tokens": 65}, "num_speculative_tokens"),
        ({"model": "/no/such/folder"}, "model"),
    ],
)
def test_an_unsupported_option_is_refused_by_name(options, name, tmp_path):
    with pytest.raises(InvalidRequest) as raised:
        locate(checked_options({"method": "mtp"} | options, {}), LocalModel(tmp_path, "target"))
    assert raised.value.field == f"--speculative-config.{name}"
