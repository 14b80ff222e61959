"""Tests for starting a process with the Nacos API."""

from tests.compat.xds.system.test_startup import serve
from tests.system.cli.test_dns_options import parsed_options


def test_only_the_option_enables_the_api() -> None:
    assert not parsed_options()["nacos"]
    assert parsed_options("--nacos")["nacos"]


def test_missing_dependency_error_names_the_extra() -> None:
    done = serve("sys.modules['ngh2'] = None", "--nacos")

    assert done.returncode == 4
    assert "The Nacos API requires ngh2, which is not installed." in done.stderr
    assert "Run pip install './waypost[server]'" in done.stderr
