"""Build an image from ``main.go`` and the lines in docs/integrations/containers.md."""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.support.pages import Page

COMMAND = "/opt/waypost-standalone/waypost"


def build_go_image(engine: str, waypost_image: str, tag: str, base: str = "scratch") -> None:
    """Build the image with Docker or Podman. Its program is ``/server``."""
    lines = Page("containers.md").files["Dockerfile"]
    lines = lines.replace("--from=waypost ", f"--from={waypost_image} ")
    with tempfile.TemporaryDirectory() as context:
        go = ["go", "build", "-o", f"{context}/server", Path(__file__).with_name("main.go")]
        subprocess.run(go, env=os.environ | {"CGO_ENABLED": "0", "GOOS": "linux"}, check=True)
        Path(context, "Dockerfile").write_text(f"FROM {base}\nCOPY server /\nUSER 12345\n{lines}")
        subprocess.run([engine, "build", "--quiet", "--tag", tag, context], check=True)
