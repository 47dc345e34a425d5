"""The speed bar of `make gpu`."""

import pytest

from bench.vllm_engine.gpu.__main__ import make_parser
from bench.vllm_engine.gpu.timing import NO_DRAFTS, PLAIN, compare


@pytest.mark.parametrize(("few", "many", "met"), [(96, 960, True), (94, 2000, False), (200, 940, False)])
def test_only_paceline_without_drafts_must_keep_up_and_in_every_case(few, many, met):
    rates = {
        NO_DRAFTS: {"few": few, "many": many},
        "Paceline with model": {"few": 1, "many": 1},
        PLAIN: {"few": 100, "many": 1000},
    }
    assert compare(rates, make_parser().get_default("min_share")) == met
