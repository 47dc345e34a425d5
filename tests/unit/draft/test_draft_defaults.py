"""The defaults that a draft model's speed depends on."""

import pytest
from paceline.drafters.selection import draft_weights
from paceline.local.spec import ClusterSpec, Configurations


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
