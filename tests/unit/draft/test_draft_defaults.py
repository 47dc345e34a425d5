"""The defaults that a draft model's speed depends on."""

import pytest
from paceline.drafters.selection import draft_weights
from paceline.local.spec import ClusterSpec, Configurations
from paceline.runtime.machine.cores import usable_cores


def configurations(*settings):
    return Configurations(ClusterSpec(model="org/large", draft_model="org/small", settings=settings))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ((), "int8"),
        (("draft.engine.weights=int4",), "int4"),
        (("draft.auto_weights=false",), ""),
        (("draft.engine.device=cuda",), ""),
        (("draft.engine.dtype=float32",), ""),
    ],
)
def test_the_weight_format(settings, expected):
    assert draft_weights(configurations(*settings).draft) == expected


def test_pools_alternate_only_where_they_share_cores():
    def cohorts(*settings):
        return configurations(*settings).of("router", {}).cohorts

    assert cohorts() == 1
    assert cohorts("router.cohorts=2") == 2
    assert cohorts("verifier.engine.device=cuda") == 0
    assert cohorts("verifier.engine.threads=1", "draft.engine.threads=1") == (usable_cores() < 2)
