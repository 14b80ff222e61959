"""A port without a scheme for HTTP carries every protocol but HTTP/2 as a tunnel."""

import pytest

from tests.system.proxy.wire import Peer, Service, on_both_loops
from waypost._base.net.http.stream import HTTP2_PREFACE

pytestmark = on_both_loops

SETTINGS = b"\0\0\x06\x04\0\0\0\0\0" + b"\0\x03\0\0\0\x07"
"""A server's first frame, which differs from the proxy's."""


def read(peer: Peer, size: int) -> bytes:
    data = b""
    while len(data) < size and (more := peer.receive()):
        data += more
    return data


def send_settings(service: Service, instance: Peer) -> None:
    """Send the first frame, and wait until the proxy has had its turn to read it."""
    instance.send(SETTINGS)
    service.tunnel("tcp")


def test_server_that_speaks_first_reaches_a_silent_caller(service: Service) -> None:
    caller, instance = service.call(b"", "other"), service.accept()
    instance.send(b"220 ready\r\n")
    assert caller.receive() == b"220 ready\r\n"
    caller.send(HTTP2_PREFACE)  # The server has already decided for a tunnel.
    assert instance.receive() == HTTP2_PREFACE


@pytest.mark.parametrize("first", [b"", b"P", b"PRI * HTTP/2.0\r\n"])
def test_settings_wait_until_the_caller_speaks_another_protocol(
    service: Service, first: bytes
) -> None:
    caller, instance = service.call(first, "other"), service.accept()
    send_settings(service, instance)
    caller.send(b"ING\r\n")
    assert (read(instance, len(first) + 5), caller.receive()) == (first + b"ING\r\n", SETTINGS)


def test_preface_discards_the_settings_of_the_instance(service: Service) -> None:
    caller, instance = service.call(HTTP2_PREFACE[:5], "other"), service.accept()
    send_settings(service, instance)
    caller.send(HTTP2_PREFACE[5:])
    own = caller.receive()
    assert (own[3], own.startswith(SETTINGS)) == (SETTINGS[3], False)


def test_start_of_a_preface_reaches_the_instance_with_a_half_close(service: Service) -> None:
    caller, instance = service.call(b"PR", "other"), service.accept()
    caller.half_close()
    assert read(instance, 3) == b"PR"
