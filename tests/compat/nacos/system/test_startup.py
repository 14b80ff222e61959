"""Tests for starting a process with the Nacos API."""

import sys
from pathlib import Path

import pytest

from tests.support.processes import FREE_PORTS, Cli
from tests.system.cli.api_options import parsed_options


def test_only_the_option_enables_the_api(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("WAYPOST_SERVE_WITH")

    assert "nacos" not in parsed_options()["apis"]
    assert "nacos" in parsed_options("--with", "nacos")["apis"]


def test_missing_dependency_error_names_the_extra(tmp_path: Path) -> None:
    program = (
        "import sys; sys.modules['ngh2'] = None\n"
        "from waypost._cli.main import main; sys.exit(main())"
    )
    done = Cli(tmp_path).spawn("serve", *FREE_PORTS, command=[sys.executable, "-c", program])

    assert done.code == 4
    assert "The Nacos API requires ngh2, which is not installed." in done.err
    assert "Run pip install './waypost[server]'" in done.err
