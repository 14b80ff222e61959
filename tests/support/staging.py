"""A secured node with an identity in the namespace ``staging``."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes import Cli, NodeProcess


class Staging:
    """The directory of the node and its token files."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.cli = directory, Cli(directory)

    def token(self, identity: str) -> str:
        """Return the value of ``$WAYPOST`` for an identity."""
        return f"@{self.directory / identity}.token"

    def allow(self, identity: str, *options: str) -> None:
        output = "--output", self.token(identity)[1:]
        local = "--data-dir", str(self.directory / "data")
        result = self.cli.run("allow", identity, *options, *output, *local)
        assert result.code == 0, result


@contextmanager
def staging_registry(directory: Path) -> Iterator[Staging]:
    """Run the node. The identity "staging" may register and resolve all of its namespace."""
    staging, secret = Staging(directory), directory / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex())
    with NodeProcess("--secret-file", str(secret), directory=directory / "data"):
        staging.allow("staging", "--namespace", "staging", "--register", "*", "--resolve", "*")
        yield staging
