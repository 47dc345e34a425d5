"""A sample of the inputs of ``python -m bench readers``."""

import pytest

from bench.readers.fuzz import SAMPLES, fuzz


@pytest.mark.parametrize("reader", SAMPLES)
def test_a_damaged_file_is_read_or_refused(reader, tmp_path):
    outcome = fuzz(reader, range(500), tmp_path)
    assert outcome.failures == []
    assert min(outcome.accepted, outcome.refused) > 25
