"""Rewrite the generated pages."""

from pathlib import Path

from docgen import reference
from docgen.reference.apply import schema_text

ROOT = Path(__file__).parents[1]

for name, text in (reference.pages() | {reference.SCHEMA: schema_text()}).items():
    (ROOT / name).parent.mkdir(exist_ok=True)
    (ROOT / name).write_text(text, encoding="utf-8")
