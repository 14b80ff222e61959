"""Check the README against its translation, the guides and the benchmarks."""

import re

from tests.support.paths import ROOT

README = (ROOT / "README.md").read_text()


def test_examples_import_nothing_from_waypost() -> None:
    for path in ROOT / "README.md", *ROOT.glob("examples/shop/*.py"):
        assert not re.search(r"(?m)^ *(import|from) waypost", path.read_text()), path


def test_chinese_readme_has_the_same_commands() -> None:
    code = re.compile(r"(?ms)^```(?:sh|js|toml)\n.*?^```|`waypost (?:allow|apply) .*?`")

    assert code.findall((ROOT / "README.zh.md").read_text()) == code.findall(README)


def test_production_commands_match_the_tested_guides() -> None:
    def commands(text: str) -> set[str]:
        lines = re.findall(r"^(?:\$ )?(waypost [^#\n]*)", text, re.MULTILINE)
        return {line.strip() for line in lines}

    _, production = README.split("## Run it in production")
    guides = "".join(page.read_text() for page in (ROOT / "docs/how-to").glob("*.md"))

    assert commands(production)
    assert commands(production) - commands(guides) == set()


def test_figures_match_the_benchmark_results() -> None:
    marked, number = (
        re.compile(r"(?s)results throughput\. -->(.*?)<!--"),
        re.compile(r"\d+(?:[.,]\d+)*"),
    )
    (english,) = marked.findall(README)
    (chinese,) = marked.findall((ROOT / "README.zh.md").read_text())

    assert english in (ROOT / "benchmarks/RESULTS.md").read_text()
    assert sorted(number.findall(chinese)) == sorted(number.findall(english))
