"""The variables with which common tools work in a build, and in a read-only release.

They are defaults, so a variable of ``build`` or of a program's ``env`` replaces them.
"""

from pathlib import PurePath
from typing import Final, Literal

type _Place = Literal["build", "program", "both"]

_SETTINGS: Final[tuple[tuple[_Place, str, str], ...]] = (
    ("both", "PYTHONUNBUFFERED", "1"),
    # uv warns that it cannot link to its cache, and downloads a missing Python to the home folder,
    # which no program can read.
    ("build", "UV_LINK_MODE", "copy"),
    ("build", "UV_PYTHON_INSTALL_DIR", "{release}/.uv-python"),
    ("build", "UV_PYTHON_CACHE_DIR", "{cache}/uv-python"),
    # A program can neither save bytecode, nor install its project again.
    ("build", "UV_COMPILE_BYTECODE", "1"),
    ("program", "UV_NO_SYNC", "1"),
    # Yarn loads packages from its cache. Its mirror in the home folder still saves the downloads.
    ("both", "YARN_ENABLE_GLOBAL_CACHE", "false"),
    # pnpm puts its store into the release if it cannot link to the home folder. Before it runs a
    # script, it installs again if the settings differ from the build's, and downloads the version
    # of itself that the project names.
    ("build", "pnpm_config_store_dir", "{cache}/pnpm-store"),
    ("program", "pnpm_config_verify_deps_before_run", "false"),
    ("program", "pnpm_config_pm_on_fail", "ignore"),
)

# pnpm 10 reads only variables that begin with npm_config_, and npm warns of those that it does not
# know. This file has the lowest precedence, and later versions ignore it.

# The shell commands that precede a build, for a tool that no variable reaches.
BUILD_SETUP: Final = """
[ -e "$HOME/.config/pnpm/rc" ] || {
    mkdir -p "$HOME/.config/pnpm" && echo "store-dir=$HOME/pnpm-store" >"$HOME/.config/pnpm/rc"
}
"""


def tool_variables(
    place: Literal["build", "program"], release: PurePath, cache: PurePath | str
) -> dict[str, str]:
    return {
        name: value.format(release=release, cache=cache)
        for where, name, value in _SETTINGS
        if where in {place, "both"}
    }
