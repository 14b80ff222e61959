"""The page that lists the tested clients refers to tests that exist."""

import re

import pytest

from tests.support.paths import ROOT

PAGE = ROOT / "design/tested-clients.md"


def page_of(api: str) -> str:
    folder = "reference/apis" if api in ("dns", "prometheus") else "compat"
    return (ROOT / f"docs/{folder}/{api}.md").read_text()


def test_named_tests_exist() -> None:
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


@pytest.mark.parametrize("api", ["consul", "dns", "eureka", "nacos", "prometheus", "xds"])
def test_api_has_one_compatibility_table(api: str) -> None:
    _, section = page_of(api).split("\n## Compatibility\n")
    rows = [line.split("|") for line in section.split("\n## ")[0].splitlines() if line[:1] == "|"]

    assert section.startswith("\nTested with ")
    assert {row[2].strip() for row in rows[2:]} == {"Supported", "Different", "Refused"}


@pytest.mark.parametrize("api", ["eureka", "xds"])
def test_page_names_the_installed_client_versions(api: str) -> None:
    tests = "".join(p.read_text() for p in ROOT.glob(f"tests/**/{api}/**/*.py"))
    pinned = re.findall(r'"[@\w/-]+(?:==|@)([\d.]+)"', tests)
    page = page_of(api)

    assert pinned
    assert [version for version in pinned if version not in page] == []
