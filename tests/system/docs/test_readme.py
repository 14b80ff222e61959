"""Check the README against its translation, the guides and the benchmarks."""

import re

import pytest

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


@pytest.mark.parametrize("section", ["throughput", "native", "dns"])
def test_figures_match_the_benchmark_results(section: str) -> None:
    def numbers_in(page: str) -> list[str]:
        (text,) = re.findall(rf"(?s)results {section}\. -->(.*?)<!--", (ROOT / page).read_text())
        return sorted(each.replace(",", "") for each in re.findall(r"\d+(?:[.,]\d+)*", text))

    def is_rounded(shown: str, exact: str) -> bool:
        if shown.count(".") > 1 or exact.count(".") > 1:  # A version.
            return shown == exact
        step = 100 if float(shown) >= 1000 else 10 ** -len(shown.partition(".")[2])
        return abs(float(shown) - float(exact)) <= 0.55 * step

    english, measured = numbers_in("README.md"), numbers_in("benchmarks/RESULTS.md")

    assert english
    assert english == numbers_in("README.zh.md")
    assert [n for n in english if not any(is_rounded(n, exact) for exact in measured)] == []
