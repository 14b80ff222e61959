"""Reads the files and commands of a how-to page, so that the tests run exactly those."""

import re

from tests.support.paths import ROOT


class Page:
    def __init__(self, name: str) -> None:
        self.text = (ROOT / "docs/how-to" / name).read_text()
        blocks = re.findall(
            r'^```\w+ title="(\S+)"\n(.*?)^```', self.text, re.MULTILINE | re.DOTALL
        )
        self.files: dict[str, str] = dict(blocks)

    def command(self, start: str) -> str:
        (line,) = (line for line in self.text.splitlines() if line.startswith(start))
        return line
