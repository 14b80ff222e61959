from tests.support.mcp_replicas import scenario  # noqa: F401
from tests.support.node_fixtures import server, server_options  # noqa: F401
