from tests.system.security.conftest import node, server, server_options  # noqa: F401
