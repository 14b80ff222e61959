"""Arguments of the wrong type raise a clear error before anything is sent."""

from collections.abc import Iterator
from typing import Any

import pytest

import waypost
from waypost.errors import Invalid


@pytest.fixture(scope="module")
def registry() -> Iterator[waypost.BlockingRegistry]:
    with waypost.connect("static:db=127.0.0.1:9") as client:
        yield client


PROVIDER_ARGUMENTS = [
    ("tags", "v2"),
    ("tags", [2]),
    ("port", "80"),
    ("ttl", "10s"),
    ("version", 2),
    ("meta", {"shard": 1}),
    ("checks", ["/health"]),
    ("checks", waypost.Check(tcp=True)),
    ("health", "ok"),
]


@pytest.mark.parametrize(("name", "value"), [*PROVIDER_ARGUMENTS, ("ports", {"admin": "81"})])
def test_register_rejects_wrong_type(
    registry: waypost.BlockingRegistry, name: str, value: Any
) -> None:
    arguments: dict[str, Any] = {"port": 80, "wait": 0, name: value}
    with pytest.raises(Invalid, match=f"The {name} argument"):
        registry.register("db", **arguments)


@pytest.mark.parametrize(("name", "value"), PROVIDER_ARGUMENTS)
def test_hook_rejects_wrong_type_immediately(name: str, value: Any) -> None:
    with pytest.raises(Invalid, match=f"The {name} argument"):
        waypost.wsgi.registered(lambda *_: [], "db", **{name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [("tags", "v2"), ("health", "ok"), ("consistency", "strong"), ("max_stale", "5s"), ("zone", 1)],
)
def test_resolve_rejects_wrong_type(
    registry: waypost.BlockingRegistry, name: str, value: Any
) -> None:
    with pytest.raises(Invalid, match=f"The {name} argument"):
        registry.resolve("db", **{name: value})


def test_service_rejects_a_string_as_tags(registry: waypost.BlockingRegistry) -> None:
    with pytest.raises(Invalid, match="list of strings, not 'v2'"):
        registry.service("db", tags="v2")


def test_update_rejects_a_string_as_tags(waypost_registry: Any) -> None:
    with waypost.connect(waypost_registry.address) as client:
        registration = client.register("db", port=9)
        with pytest.raises(Invalid, match="list of strings, not 'v2'"):
            registration.update(tags="v2")


def test_transport_rejects_an_address_without_showing_it() -> None:
    address: Any = "secret@127.0.0.1:8300"
    with pytest.raises(Invalid, match="must be a Balancer") as caught:
        waypost.httpx2.Transport(address)
    assert "secret" not in str(caught.value)


def test_client_method_on_a_connector_suggests_with() -> None:
    connector: Any = waypost.connect()
    with pytest.raises(AttributeError, match=r"with waypost\.connect\(\) as registry"):
        connector.register("db", port=80)
