"""Reads the files and commands of a guide, so that the tests run exactly those."""

import re

from tests.support.paths import ROOT


def steps_of(page: str) -> list[str]:
    """Return a shell command for each block that the reader runs or saves."""
    blocks = re.findall(r'(?ms)^```(?:sh|\w+ title="(\S+)")\n(.*?)^```', page)
    return [f"cat > {file} <<'END'\n{text}END\n" if file else text for file, text in blocks]


class Page:
    def __init__(self, name: str) -> None:
        pages = (ROOT / "docs" / folder / name for folder in ("how-to", "integrations"))
        self.text = next(each for each in pages if each.exists()).read_text()
        blocks = re.findall(
            r'^```\w+ title="(\S+)"\n(.*?)^```', self.text, re.MULTILINE | re.DOTALL
        )
        self.files: dict[str, str] = dict(blocks)

    def section(self, heading: str) -> str:
        """Return the text under a second-level heading, including its subsections."""
        _, text = self.text.split(f"\n## {heading}\n")
        return text.partition("\n## ")[0]

    def command(self, start: str) -> str:
        (line,) = (line for line in self.text.splitlines() if line.startswith(start))
        return line
