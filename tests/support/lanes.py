"""Enable lanes in a running registry."""

from pathlib import Path

from tests.support.processes import Cli


def allow_lanes(directory: Path, address: str, *services: str) -> None:
    """Declare services that have lanes. ``address`` must have a token that may operate them."""
    file = directory / "lanes.toml"
    file.write_text("".join(f"[services.{name}]\nlanes = true\n" for name in services))
    result = Cli(directory).run("apply", str(file), server=address)
    assert result.code == 0, result
