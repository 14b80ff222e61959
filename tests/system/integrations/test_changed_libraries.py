"""Tests that calls stay safe, and warn once, if a library renames an attribute that Waypost uses.

Each scenario runs in a process of its own, in which ``renamed`` has edited the library's source.
"""

import re
import sys
from importlib import import_module
from types import SimpleNamespace

import pytest

from tests.support.paths import ROOT
from tests.support.processes import run_process


def warnings_of(modules: str, attribute: str, *scenario: str) -> list[str]:
    command = [sys.executable, "-m", "tests.system.integrations.renamed", modules, attribute]
    result = run_process([*command, *scenario], cwd=ROOT)
    assert result.code == 0, result.err
    return result.out.splitlines()


@pytest.mark.parametrize(
    ("modules", "attribute", "scenario", "consequences"),
    [
        ("httpcore.", "_network_backend", ("retried_reads", "httpx"), ["mocks"]),
        ("httpx2.", "_pool", ("retried_reads", "httpx2"), ["mocks"]),
        ("httpcore2.", "_network_backend", ("named_instance", "httpx2 async"), ["name lookup"]),
        ("httpx.", "_transport_for_url", ("other_host_uses_proxy", "httpx"), ["uds"]),
        ("httpx2.", "_transport", ("other_host_uses_proxy", "httpx2 async"), ["uds"]),
        ("urllib3.", "pool_classes_by_scheme", ("retried_reads", "requests"), ["mocks"]),
        ("urllib3.", "_new_conn", ("retried_reads", "requests"), ["mocks"]),
        ("urllib3.", "ConnectionCls", ("retried_reads", "urllib3"), ["mocks"]),
        ("aiohttp.client_reqrep", "_timer", ("spent_body_is_not_repeated",), ["subclass"]),
        ("aiohttp.client_reqrep", "_timer", ("truncated_response_fails",), ["truncated"]),
        ("aiohttp.client_reqrep", "_headers", ("redirect_keeps_tls",), []),
        ("grpc._channel", "_channel", ("grpc_write_is_not_repeated",), ["retried"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_renamed_attribute_warns_once(
    modules: str, attribute: str, scenario: tuple[str, ...], consequences: list[str]
) -> None:
    library = import_module(modules.partition(".")[0])
    start = re.escape(f"{library.__name__} {library.__version__} has no ")

    warnings = warnings_of(modules, attribute, *scenario)

    assert len(warnings) == len(consequences), warnings
    for warning, consequence in zip(warnings, consequences, strict=True):
        assert re.match(rf"{start}\w+\.{attribute}, so .*{consequence}.*\. Upgrade", warning)


def test_changed_grpc_server_is_not_measured(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    from waypost.integrations.grpc._server_hook import measure_servicers

    monkeypatch.setattr("waypost.integrations._library_changes._warned", {})

    assert measure_servicers(SimpleNamespace()) is None
    (warning,) = caplog.messages
    assert "so a server reports its calls only with a LoadInterceptor." in warning
