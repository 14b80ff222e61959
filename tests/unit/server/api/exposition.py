"""A strict parser for the text format of Prometheus."""

import re
from typing import Final

_SAMPLE: Final = re.compile(
    r"([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{((?:[a-z_]+=\"(?:[^\"\\\n]|\\[\\n\"])*\",?)*)\})? (\S+)"
)


_LABEL: Final = re.compile(r"([a-z_]+)=\"((?:[^\"\\\n]|\\[\\n\"])*)\"")


class Family:
    def __init__(self) -> None:
        self.kind = ""
        self.help = ""
        self.samples: dict[tuple[str, frozenset[tuple[str, str]]], float] = {}


def parse_metrics(text: str) -> dict[str, Family]:
    """Parse a response into metric families, and fail if it violates the grammar."""
    assert text.endswith("\n")
    families: dict[str, Family] = {}
    current = ""
    for line in text[:-1].split("\n"):
        if line.startswith("# HELP "):
            current, _, help_ = line[7:].partition(" ")
            assert current not in families, "a family must be contiguous"
            families[current] = Family()
            families[current].help = help_.replace(r"\n", "\n").replace("\\\\", "\\")
        elif line.startswith("# TYPE "):
            name, _, kind = line[7:].partition(" ")
            assert name == current
            families[name].kind = kind
        else:
            match = _SAMPLE.fullmatch(line)
            assert match is not None, line
            assert match[1].startswith(current)
            labels = frozenset((k, unescaped(v)) for k, v in _LABEL.findall(match[2] or ""))
            key = (match[1], labels)
            assert key not in families[current].samples, "a sample must be unique"
            families[current].samples[key] = float(match[3])
    return families


def unescaped(text: str) -> str:
    return re.sub(r"\\(.)", lambda m: "\n" if m[1] == "n" else m[1], text)
