"""Check the README against its translation, the guides and the benchmarks."""

import re

from benchmarks.results.headline import headline_pages
from tests.support.paths import ROOT

README = (ROOT / "README.md").read_text()


def test_example_applications_import_nothing_from_waypost() -> None:
    _, application = README.split("\n## Run an application\n")

    for text in application, *(path.read_text() for path in ROOT.glob("examples/shop/*.py")):
        assert not re.search(r"(?m)^ *(import|from) waypost", text), text


def test_chinese_readme_has_the_same_commands() -> None:
    code = re.compile(r"(?ms)^```(?:sh|js|toml|python)\n.*?^```|`waypost (?:allow|apply) .*?`")

    assert code.findall((ROOT / "README.zh.md").read_text()) == code.findall(README)


def test_production_commands_match_the_tested_guides() -> None:
    def commands(text: str) -> set[str]:
        lines = re.findall(r"^(?:\$ )?(waypost [^#\n]*)", text, re.MULTILINE)
        return {line.strip() for line in lines}

    production = README.partition("### Run it in production")[2].partition("\n## ")[0]
    guides = "".join(page.read_text() for page in (ROOT / "docs/how-to").glob("*.md"))

    assert commands(production)
    assert commands(production) - commands(guides) == set()


def test_figures_match_the_benchmark_results() -> None:
    for page, table in headline_pages((ROOT / "benchmarks/RESULTS.md").read_text()).items():
        assert f"-->\n\n{table}\n\n<!--" in (ROOT / page).read_text()
