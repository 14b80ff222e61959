"""Draw the diagrams. Run ``python -m docgen.diagrams``, which needs Graphviz."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

SOURCES = Path(__file__).parent
IMAGES = SOURCES.parents[1] / "docs/images"
SHOP = SOURCES.parents[1] / "examples/shop"
STYLE = (
    *("-Gbgcolor=white", "-Gpad=0.2", "-Gfontname=Helvetica", "-Gfontsize=12"),
    *("-Nshape=box", "-Nstyle=rounded,filled", "-Nfillcolor=#f3f4f6", "-Ncolor=#6b7280"),
    *("-Nfontname=Helvetica", "-Nfontsize=12", "-Nmargin=0.2,0.1"),
    *("-Ecolor=#4b5563", "-Efontname=Helvetica", "-Efontsize=11", "-Earrowsize=0.7"),
)
"""The default attributes of graphs (G), nodes (N) and edges (E)."""


def main() -> None:
    """Write an SVG file for each source."""
    if not shutil.which("dot"):
        sys.exit("Graphviz is not installed. Install it, for example with 'apt install graphviz'.")
    for source in sorted(SOURCES.glob("*.dot")):
        svg = subprocess.check_output(["dot", "-Tsvg", *STYLE, source], text=True)
        # Browsers would show the titles, which are the nodes' internal names, as tooltips.
        svg = re.sub(r"<title>.*?</title>\n|<!--.*?-->\n", "", svg[svg.index("<svg") :])
        header = f"<!-- Written from {source.name} by python -m docgen.diagrams. -->\n"
        folder = SHOP if source.stem == "shop" else IMAGES
        (folder / f"{source.stem}.svg").write_text(header + svg)


if __name__ == "__main__":
    main()
