"""The ports that tests and benchmarks give to other programs."""

import socket

import pytest

from bench.lib.ports import BUS_PORT_OFFSET, LOOPBACK, free_port


def test_a_port_is_given_out_once_and_can_still_be_bound():
    port = free_port()
    with pytest.raises(OSError, match="none of 1 ports"):
        free_port([port])
    with socket.create_server((LOOPBACK, port)), socket.create_server((LOOPBACK, port + BUS_PORT_OFFSET)):
        assert port + BUS_PORT_OFFSET < 32_768  # the first ephemeral port


@pytest.mark.parametrize("offset", [0, BUS_PORT_OFFSET])
def test_a_port_is_skipped_if_it_or_its_bus_port_is_taken(offset):
    with socket.create_server((LOOPBACK, 0)) as taken, pytest.raises(OSError, match="none of 1 ports"):
        free_port([taken.getsockname()[1] - offset])
