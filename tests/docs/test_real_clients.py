"""The page that lists the tested clients refers to tests that exist."""

import re

from tests.docs.runner import ROOT

PAGE = ROOT / "docs/apis/README.md"


def test_every_test_that_the_page_names_is_there() -> None:
    named = re.findall(r"`(tests/\S+?\.py)(?:::(\w+))?`", PAGE.read_text())

    assert len(named) > 10
    for path, name in named:
        text = (ROOT / path).read_text()
        assert not name or f"\ndef {name}(" in text, f"{path} has no {name}"


def test_every_client_has_a_test_for_each_column() -> None:
    rows = [line.split("|")[1:-1] for line in PAGE.read_text().splitlines() if line[:1] == "|"]

    for client, lifecycle, loss in rows[2:]:
        assert "::test_" in lifecycle, client
        assert "::test_" in loss or loss.strip().startswith("the same"), client
