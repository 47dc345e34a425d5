from contextlib import closing

import pytest
from paceline.common.runtime.machine.ports import Reservation


@pytest.fixture
def dead_address():
    """A loopback address that refuses connections: the test holds its port and does not listen."""
    with closing(Reservation("port", "127.0.0.1", 0)) as reservation:
        yield reservation.address
