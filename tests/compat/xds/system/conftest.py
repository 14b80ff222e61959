from tests.system.cli.conftest import cli  # noqa: F401
