from tests.support.node_fixtures import server, server_options  # noqa: F401
