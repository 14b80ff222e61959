"""Apply configuration files to a secured node, as its operator or as an identity."""

import tomllib

from tests.support.processes import Cli, Result
from tests.support.secured import connection_string_for
from waypost._server.app import Server


class Site:
    """A secured node, and commands that run as its operator or as an identity."""

    def __init__(self, cli: Cli, server: Server) -> None:
        self.cli, self.server = cli, server
        self._strings = {"": connection_string_for(server)}

    def run(self, *arguments: str, by: str = "") -> Result:
        if by not in self._strings:
            self._strings[by] = self.run("rotate", by, "--json").json["waypost"]
        return self.cli.run(*arguments, server=self._strings[by])

    def send(self, action: str, text: str, *options: str, by: str = "", file: str = "a") -> Result:
        (path := self.cli.directory / f"{file}.toml").write_text(text)
        return self.run(action, str(path), *options, by=by)

    def apply(self, text: str, *options: str, by: str = "", file: str = "a") -> Result:
        done = self.send("apply", text, *options, by=by, file=file)
        assert done.code == 0, done.err
        return done

    def names(self, kind: str = "services", by: str = "") -> list[str]:
        return list(tomllib.loads(self.run("export", by=by).out).get(kind, ()))
