"""A damaged call is delivered as it was meant, as it was written, or as text, and its neighbours survive.

``--examples`` and ``--hypothesis-seed`` search further.
"""

from collections import Counter
from random import Random

import pytest
from paceline.text.tools.formats import FORMATS

from tests.unit.text.tool_damage import DAMAGES, check, make_case


@pytest.mark.parametrize("family", FORMATS)
def test_damage_never_yields_a_wrong_call(family, request):
    rng = Random(f"{family} {request.config.getoption('hypothesis_seed') or 0}")
    outcomes = Counter()
    for _ in range(request.config.getoption("examples")):
        case = make_case(rng, family)
        try:
            outcomes[check(case, rng, undeclared_calls=rng.random() < 0.5)] += 1
        except AssertionError as error:
            pytest.fail(f"{error} after {case.damage}: {case.text!r}")
    assert outcomes.keys() >= {"right", "text"}


def test_every_kind_of_damage_occurs():
    rng = Random(0)
    kinds = {make_case(rng, family).damage for family in FORMATS for _ in range(10)}
    assert kinds == {damage.__name__ for damage in DAMAGES}
