"""Tests for the arguments and defaults of ``waypost.connect``."""

import asyncio
from pathlib import Path

import pytest

import waypost
from waypost._client.settings.options import connect_options
from waypost.errors import Invalid


def test_connect_supports_with_and_async_with(address: str) -> None:
    async def run() -> str:
        async with waypost.connect(address, cache_dir=None) as registry:
            assert isinstance(registry, waypost.Registry)
            return (await registry.status()).cluster

    with waypost.connect(address, cache_dir=None) as registry:
        assert isinstance(registry, waypost.BlockingRegistry)
        assert registry.status().cluster == asyncio.run(run())


def test_address_defaults_to_the_environment_variable(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WAYPOST", f"waypost://{address}")

    with waypost.connect(cache_dir=None) as registry:
        assert registry.status().role == "leader"


def test_default_address_is_port_8300_on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST", "")

    assert [str(address) for address in connect_options().addresses] == ["127.0.0.1:8300"]


def test_unreachable_address_in_a_list_is_skipped(address: str) -> None:
    with waypost.connect(f"waypost://127.0.0.1:1,{address}", cache_dir=None) as registry:
        assert registry.status().role == "leader"


@pytest.mark.parametrize("options", [{"timeout": 0}, {"connect_timeout": -1}])
def test_timeout_must_be_positive(options: dict[str, float]) -> None:
    with pytest.raises(Invalid, match="greater than 0"):
        waypost.connect("127.0.0.1:1", **options)  # type: ignore[arg-type]


def test_malformed_address_is_rejected_before_connecting() -> None:
    with pytest.raises(Invalid, match="not a port"):
        waypost.connect("127.0.0.1:http")


def test_user_without_a_home_directory_can_connect(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)  # Raises KeyError, like an unknown user id.

    with waypost.connect(address) as registry:
        registry.register("no-home", port=1)
        assert registry.service("no-home").pick()


@pytest.mark.slow
def test_cache_dir_selects_or_disables_the_disk_cache(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "xdg"))
    for number, cache_dir in enumerate(("auto", str(tmp_path / "mine"), "", None)):
        with waypost.connect(address, cache_dir=cache_dir) as registry:
            registry.register(f"c{number}", port=1)
            registry.service(f"c{number}").pick()

    assert len(list((tmp_path / "xdg" / "waypost").glob("*.msgpack"))) == 1
    assert len(list((tmp_path / "mine").glob("*.msgpack"))) == 1
    assert {path.name for path in tmp_path.iterdir()} == {"xdg", "mine"}
