"""Registries in which lanes are enabled."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes import Cli, NodeProcess


def allow_lanes(directory: Path, address: str, *services: str) -> None:
    """Declare services that have lanes. ``address`` must have a token that may operate them."""
    file = directory / "lanes.toml"
    file.write_text("".join(f"[services.{name}]\nlanes = true\n" for name in services))
    result = Cli(directory).run("apply", str(file), server=address)
    assert result.code == 0, result


class Staging:
    """A secured registry that is set up as in docs/how-to/lanes.md.

    The identity "staging" runs the ordinary instances, and the developer "ann" may only use lanes.
    """

    def __init__(self, directory: Path) -> None:
        self.directory, self.cli = directory, Cli(directory)

    def token(self, identity: str) -> str:
        """Return the value of ``$WAYPOST`` for an identity."""
        return f"@{self.directory / identity}.token"

    def env(self, identity: str) -> dict[str, str]:
        return self.cli.env_for(self.token(identity))

    def allow(self, identity: str, *options: str) -> None:
        output = "--output", self.token(identity)[1:]
        local = "--data-dir", str(self.directory / "data")
        result = self.cli.run("allow", identity, *options, *output, *local)
        assert result.code == 0, result


@contextmanager
def staging_registry(directory: Path, *options: str) -> Iterator[Staging]:
    """Run a node with more options of ``waypost serve``."""
    staging, secret, file = Staging(directory), directory / "secret", directory / "lanes.toml"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex())
    file.write_text("[namespaces.staging]\nlanes = true\n")
    with NodeProcess("--secret-file", str(secret), *options, directory=directory / "data"):
        staging.allow("admin", "--admin")
        assert staging.cli.run("apply", str(file), server=staging.token("admin")).code == 0
        for identity, grant in (("staging", "--register"), ("ann", "--lanes")):
            staging.allow(identity, "--namespace", "staging", grant, "*", "--resolve", "*")
        yield staging
