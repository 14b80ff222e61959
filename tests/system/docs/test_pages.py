"""Run the examples in the documentation, and check its links."""

import os
import re
import sys
from pathlib import Path

import pytest

from tests.support.namespaces import private_loopback
from tests.support.paths import ROOT
from tests.support.processes import run_process
from tests.system.docs.runner import blocks_of, run_page

ELSEWHERE = {
    "README.md": "tests/system/platforms/test_laptop.py",
    "README.zh.md": "tests/system/docs/test_readme.py",
    "docs/integrations/etcd.md": "tests/system/etcd/test_page.py",
    "docs/integrations/http.md": "tests/system/api/test_rest_docs.py",
    "docs/integrations/python-client.md": "tests/system/client/test_page.py",
    "docs/registry.md": "tests/system/docs/test_registry_page.py",
    "design/wal-format.md": "tests/unit/consensus/storage/test_wal_format_page.py",
}
"""The pages that have their own tests, and the files of those tests."""
PAGES = sorted(
    str(page.relative_to(ROOT))
    for folder in ("docs", "design")
    for page in (ROOT / folder).rglob("*.md")
)
PAGES.append("README.zh.md")
SIGNATURES = "docs/reference/python/"  # The code blocks of these pages are no programs.
NEEDS = {
    "consul.md": ("consul",),
    "consul-kv.md": ("consul",),
    "eureka.md": ("eureka",),
    "migrate.md": ("consul", "sync"),
    "nacos.md": ("nacos",),
    "other-registries.md": ("consul",),
    "xds.md": ("xds",),
}
"""The extensions that the examples of a page use."""


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=pytest.mark.needs(*NEEDS.get(Path(page).name, ())))
        for page in PAGES
        if blocks_of(page) and page not in ELSEWHERE and not page.startswith(SIGNATURES)
    ],
)
def test_page_runs_as_written(page: str, tmp_path: Path) -> None:
    with private_loopback():  # The pages use fixed ports.
        run_page(page, tmp_path)


@pytest.mark.parametrize(("page", "tests"), ELSEWHERE.items())
def test_page_with_its_own_tests_is_named_there(page: str, tests: str) -> None:
    assert (ROOT / page).exists()
    assert Path(page).name in (ROOT / tests).read_text()


def _without_code(page: Path) -> str:
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def _anchors_of(page: Path) -> set[str]:
    """Return the anchors of a page, derived from the headings as GitHub does."""
    headings = re.findall(r"^#+ (.*)$", _without_code(page), re.MULTILINE)
    anchors = {re.sub(r"[^\w\- ]", "", text).lower().replace(" ", "-") for text in headings}
    return anchors | set(re.findall(r'^<a id="(.*)">', page.read_text(), re.MULTILINE))


@pytest.mark.parametrize(
    "page",
    [*PAGES, "README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"],
)
def test_links_lead_to_existing_pages_and_headings(page: str) -> None:
    for link in re.findall(r"\]\((?!http)([^)\s]+)\)", _without_code(ROOT / page)):
        name, _, anchor = link.partition("#")
        target = (ROOT / page).parent / name if name else ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in _anchors_of(target), link


def test_every_threat_names_an_existing_test() -> None:
    named = re.findall(r"`(test_\w+)`", (ROOT / "design/threats.md").read_text())
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))

    assert named
    assert [name for name in named if f"def {name}(" not in tests] == []


def test_no_text_suggests_installing_from_a_package_index() -> None:
    command = re.compile(r"pip install '?waypost\b")
    sources = [*(ROOT / "src").rglob("*.py"), *(ROOT / page for page in (*PAGES, "README.md"))]

    assert [str(path) for path in sources if command.search(path.read_text())] == []


def test_first_application_works(tmp_path: Path) -> None:
    page = (ROOT / "docs/applications.md").read_text()
    for name, code in re.findall(r'(?s)```\w+ title="(\S+)"\n(.*?)```', page):
        (tmp_path / name).write_text(code)
    commands = re.findall(r"(?m)^waypost up .*", page)
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "XDG_CACHE_HOME": str(tmp_path),
    }

    with private_loopback():
        called, proxied = (run_process(each.split(), cwd=tmp_path, env=env) for each in commands)

    assert called.out == "{'name': 'tea'}\n", called
    assert proxied.json == {"name": "tea"}, proxied
