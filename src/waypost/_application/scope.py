"""The variables that the values in a program's table may use on this machine."""

from collections.abc import Collection
from contextlib import suppress
from typing import Self

from waypost._application import variables
from waypost._application.env_file import read_env_file
from waypost._application.programs import FileProgram
from waypost._application.saved_variables import is_saved, read_saved
from waypost._application.variables import Environment
from waypost.errors import Invalid


class Scope:
    """A program and its variables, in three layers. A later layer wins over an earlier one.

    1. ``from_env_file``: The variables that the table needs from the ``.env`` file.
    2. ``environment``: The variables of the program's process.
    3. ``added``: The variables that Waypost derives from the table, such as PWD.

    Attributes:
        values: The variables of all layers together.
    """

    def __init__(
        self,
        program: FileProgram,
        from_env_file: dict[str, str],
        environment: Environment,
        added: Environment | None = None,
    ) -> None:
        self.program = program
        self.from_env_file = from_env_file
        self.environment = environment
        self._added = added or {}
        self.values = {**from_env_file, **environment, **self._added}

    @classmethod
    def load(cls, program: FileProgram, environment: Environment, names: Collection[str]) -> Self:
        """Create a scope, and take those of the ``names`` from ``.env`` that are not set."""
        missing = {name for name in names if name not in environment}
        if not missing:
            return cls(program, {}, environment)

        if program.shipped:
            in_file: Environment = program.shipped.variables
        else:
            read = read_saved if is_saved(program.env_file) else read_env_file
            in_file = read(program.env_file, environment)
        from_env_file = {name: in_file[name] for name in in_file if name in missing}
        return cls(program, from_env_file, environment)

    def adding(self, more: Environment) -> "Scope":
        """Return a scope with further variables in its last layer."""
        return Scope(self.program, self.from_env_file, self.environment, {**self._added, **more})

    def adding_env_entries(self) -> "Scope":
        """Return a scope that also has the entries of the table's ``env`` that can be expanded.

        An entry is left out if it needs a variable that is not set. That is normal for an entry
        that uses the variable of an upstream, because the upstreams are expanded afterward.
        """
        entries = dict[str, str]()
        for name, text in self.program.table.env.items():
            with suppress(Invalid):
                entries[name] = variables.expanded(str(text), self.values | entries)
        return self.adding(entries)

    def expand(self, key: str, text: str) -> str:
        """Replace the variables in the value of a key, or raise ``Invalid`` for that key."""
        try:
            return variables.expanded(text, self.values, self.program.env_name)
        except Invalid as error:
            raise self.program.invalid(key, error.message) from None

    def origin_of(self, name: str) -> str:
        """Return the place where a variable is set, for messages."""
        if name in self.environment:
            return "the environment"
        return "env" if name in self.program.table.env else self.program.env_name
