"""The ports that tests choose for their servers do not collide."""

import socket

from tests.support.addresses import free_port


def test_a_reserved_port_is_given_out_once_and_can_be_bound():
    ports = [free_port() for _ in range(300)]
    assert len(set(ports)) == len(ports)
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()
