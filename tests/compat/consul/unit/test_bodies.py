"""Decode the JSON bodies of Consul requests."""

import tracemalloc

import msgspec
import pytest

from waypost._compat.consul.bodies import decode
from waypost._compat.consul.service_forms import ServiceForm

pytestmark = pytest.mark.slow


def test_many_short_field_names_are_not_retained() -> None:
    names = dict.fromkeys(map(chr, range(0x4E00, 0x4E00 + 1_000)), 0)
    bodies = [msgspec.json.encode({"Name": "web", str(n): 0, **names}) for n in range(8)]
    decode(b"{}", ServiceForm)

    tracemalloc.start()
    try:
        assert all(decode(body, ServiceForm).name == "web" for body in bodies)
        retained, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert retained < 256 << 10
