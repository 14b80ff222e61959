"""Run the examples in the documentation, and check its links."""

import re
from pathlib import Path

import pytest

from tests.system.docs.runner import ROOT, run_page

ELSEWHERE = {
    "README.md": "tests/system/platforms/test_laptop.py",
    "docs/how-to/etcd.md": "tests/system/etcd/test_page.py",
    "docs/how-to/http.md": "tests/system/api/test_rest_docs.py",
    "docs/how-to/python-client.md": "tests/system/client/test_page.py",
    "design/wal-format.md": "tests/unit/consensus/storage/test_wal_format_page.py",
}
"""Pages whose code is run by tests of their own, and where."""
PAGES = sorted(
    str(page.relative_to(ROOT))
    for folder in ("docs", "design")
    for page in (ROOT / folder).rglob("*.md")
)
PAGES.append("README.zh.md")


@pytest.mark.parametrize("page", [page for page in PAGES if page not in ELSEWHERE])
def test_the_page_runs_as_it_stands(page: str, tmp_path: Path) -> None:
    run_page(page, tmp_path)


@pytest.mark.parametrize(("page", "tests"), ELSEWHERE.items())
def test_the_page_is_run_where_it_is_said_to_be(page: str, tests: str) -> None:
    assert (ROOT / page).exists()
    assert Path(page).name in (ROOT / tests).read_text()


def _without_code(page: Path) -> str:
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def _anchors_of(page: Path) -> set[str]:
    """What a link may name after the ``#``, made from the headings as GitHub does it."""
    headings = re.findall(r"^#+ (.*)$", _without_code(page), re.MULTILINE)
    anchors = {re.sub(r"[^\w\- ]", "", text).lower().replace(" ", "-") for text in headings}
    return anchors | set(re.findall(r"^::: (.*)$", page.read_text(), re.MULTILINE))


@pytest.mark.parametrize(
    "page",
    [*PAGES, "README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"],
)
def test_every_link_leads_to_a_page_and_a_heading_that_exist(page: str) -> None:
    for link in re.findall(r"\]\((?!http)([^)\s]+)\)", _without_code(ROOT / page)):
        name, _, anchor = link.partition("#")
        target = (ROOT / page).parent / name if name else ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in _anchors_of(target), link


def test_every_threat_names_a_test_that_exists() -> None:
    named = re.findall(r"`(test_\w+)`", (ROOT / "design/threats.md").read_text())
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))

    assert named
    assert [name for name in named if f"def {name}(" not in tests] == []


def test_no_text_suggests_installing_from_a_package_index() -> None:
    reported = re.compile(r"pip install '?waypost\b")
    sources = [*(ROOT / "src").rglob("*.py"), *(ROOT / page for page in (*PAGES, "README.md"))]

    assert [str(path) for path in sources if reported.search(path.read_text())] == []
