"""Finds out, without running a Python program, whether it starts a server that has a hook.

``waypost run`` must choose between ``exec`` and the wrapper before the program starts. The wrapper
works for every program, because a hook can take over, so every unclear case gets the wrapper. After
a false match, the program warns that it is not registered.
"""

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import Final, NamedTuple

_SERVER_COMMANDS: Final = ("uvicorn", "gunicorn", "hypercorn", "aiohttp.web")
_SUBCOMMANDS: Final = {
    "celery": {"worker"},
    "django": {"runserver"},
    "fastapi": {"run", "dev"},
    "flask": {"run"},
    "granian": {"asgi", "asginl", "wsgi"},  # Its default interface, RSGI, has no hook.
}
"""The arguments with which a program that imports the package starts a server."""
_SERVER_CALLS: Final = {
    "uvicorn": {"run", "Server"},
    "gunicorn": {"run"},
    "granian": {"Granian"},
    "hypercorn": {"serve"},
    "aiohttp": {"run_app", "TCPSite"},
    "grpc": {"add_insecure_port", "add_secure_port"},
    "celery": {"worker_main"},
    "flask": {"run"},
}
"""The functions and methods with which a program that imports the package starts a server."""
_OTHER_SERVERS: Final = {"bjoern", "cheroot", "daphne", "eventlet", "flask_socketio", "waitress"}
_OTHER_CALLS: Final = {"listen", "serve_forever", *(each for each in dir(os) if each[:4] == "exec")}
"""With these imports or calls, a program may choose a server without a hook when it runs."""
_TRACERS: Final = ("opentelemetry-instrument", "ddtrace-run")
"""Launchers that replace themselves with the rest of their command line."""
_PYTHON: Final = re.compile(r"(?:python|pypy)[\d.]*[tw]?(?:\.exe)?", re.IGNORECASE)
_MODULES_MAX: Final = 20
"""How many modules to read. Parsing is slow, and a server starts close to the main module."""


class PythonCommand(NamedTuple):
    """A command line that starts Python."""

    interpreter: str
    flags: str
    """The letters of the interpreter's options. With "m" or "c", the program is not a file."""
    arguments: list[str]
    """The program and its arguments."""

    @property
    def skips_sitecustomize(self) -> bool:
        return not {"I", "E", "S"}.isdisjoint(self.flags)

    def find_server(self) -> str:
        """Return the package of the server that the program starts, or "" if that is unclear."""
        if self.skips_sitecustomize:
            return ""
        # Only the program's interpreter knows its modules, and whether it can import Waypost.
        code = f"import waypost.model, {__name__} as detect; detect.main()"
        probe = [self.interpreter, "-P", "-c", code, self.flags, *self.arguments]
        try:
            result = subprocess.run(probe, input=b"", capture_output=True, check=True)
        except (OSError, subprocess.CalledProcessError):
            return ""
        match = re.search(rb"waypost-server=([\w.]+)", result.stdout)
        return match[1].decode() if match else ""


def parse_python(command: Sequence[str]) -> PythonCommand | None:
    """Parse a command that is Python or a Python script. Return None for any other command."""
    words = list(command)
    while words and Path(words[0]).name in _TRACERS:
        del words[0]
        while words and not shutil.which(words[0]):
            del words[0]
    if not words or (path := shutil.which(words[0])) is None:
        return None
    words = [*_interpreter_of(path), path, *words[1:]]
    interpreter = words.pop(0)
    if not _PYTHON.fullmatch(Path(interpreter).name):
        return None
    flags = ""
    while words and (option := re.fullmatch(r"-([^-cmWX]*)([cmWX]?)(.*)", words[0], re.DOTALL)):
        flags += option[1] + option[2]
        words[:1] = [option[3]] if option[3] else []
        if option[2] in ("c", "m"):
            break
        if option[2] or option[3]:
            del words[:1]
    return PythonCommand(interpreter, flags, words)


def _interpreter_of(path: str) -> list[str]:
    """Return the words of a script's ``#!`` line, without ``env``."""
    try:
        with Path(path).open(encoding="utf-8", errors="replace") as file:
            line = file.readline(256)  # Linux reads no more.
    except OSError:
        return []
    return re.sub(r"^#!\s*(\S*/env\s+(-S\s+)?)?", "", line).split() if line[:2] == "#!" else []


def main() -> None:
    """Print the result for ``PythonCommand.find_server``."""
    sys.stdout.write(f"waypost-server={server_of(*sys.argv[1:])}\n")


def server_of(flags: str, program: str, *arguments: str) -> str:
    """Return the package of the server that a program starts in this interpreter, or ""."""
    given = {each.rpartition("=")[2] for each in arguments}
    if "eventlet" in given:  # The hooks refuse it.
        return ""
    if (name := Path(program).name) in _SERVER_COMMANDS:
        return name
    if "runserver" in arguments and find_spec("daphne"):  # It can replace Django's own server.
        return ""
    directory = Path.cwd() if {"c", "m"} & set(flags) else Path(program).resolve().parent
    if "m" in flags:
        source = f"import {program}.__main__, {program}".encode()
    else:
        source = program.encode() if "c" in flags else Path(program).read_bytes()
    packages: set[str] = set()
    calls: set[str] = set()
    for tree, imports in _own_modules(source, str(directory), name.partition(".")[0]):
        packages |= {each.partition(".")[0] for each in imports}
        calls |= set(_calls(tree))
        if packages & _OTHER_SERVERS or calls & _OTHER_CALLS:
            break
        for table, used in (_SUBCOMMANDS, given), (_SERVER_CALLS, calls):
            for package, words in table.items():
                if package in packages and words & used:
                    return package
    return ""


def _own_modules(
    main_source: bytes, directory: str, own_package: str
) -> Iterator[tuple[ast.AST, list[str]]]:
    """Yield the main module and the program's modules that it imports, each with its imports.

    The program's modules are those in ``directory``. An installed command only imports its real
    main module from ``own_package``, so that module counts too.
    """
    sources, seen = [(main_source, "")], set[str]()
    for source, package in sources:
        tree = ast.parse(source)
        imports = list(_imports(tree, package))
        yield tree, imports
        for name in imports:
            is_entry = source is main_source and name.partition(".")[0] == own_package
            file = _file_of(name, [directory, *sys.path] if is_entry else [directory])
            if file and name not in seen and len(sources) < _MODULES_MAX:
                seen.add(name)
                parent = name if file.stem == "__init__" else name.rpartition(".")[0]
                sources.append((file.read_bytes(), parent))


def _file_of(module: str, path: list[str]) -> Path | None:
    """Find the source of a module without importing its packages."""
    *packages, name = module.split(".")
    spec = PathFinder.find_spec(name, [str(Path(each, *packages)) for each in path])
    return Path(spec.origin) if spec and spec.origin and spec.origin.endswith(".py") else None


def _imports(tree: ast.AST, package: str) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield (module := resolve_name("." * node.level + (node.module or ""), package))
            yield from (f"{module}.{each.name}" for each in node.names)


def _calls(tree: ast.AST) -> Iterator[str]:
    """Yield the names of the called functions, except for those like ``subprocess.run``."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            names = ast.unparse(node.func).split(".")
            if names[-1] == "Granian" and not re.search("(?i)[aw]sgi", ast.unparse(node)):
                continue
            if names[1:] != ["run"] or names[0] not in sys.stdlib_module_names:
                yield names[-1]
