"""Only real spelling mistakes in environment variables get a warning."""

import re

import pytest

from tests.support.paths import ROOT
from waypost._cli.unknown_variables import warn_of_misspelled_variables

FROM_KUBERNETES = "WAYPOST_PORT", "WAYPOST_SERVICE_HOST", "WAYPOST_REDIS_PORT"


def test_documented_and_injected_variables_are_not_misspelled(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    reference = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
    for name in (*re.findall(r"WAYPOST_\w+", reference), *FROM_KUBERNETES, "WAYPOST_NAMESAPCE"):
        monkeypatch.setenv(name, "")

    warn_of_misspelled_variables()

    [warning] = capsys.readouterr().err.splitlines()
    assert warning.endswith("WAYPOST_NAMESAPCE. Did you mean 'WAYPOST_NAMESPACE'?")
