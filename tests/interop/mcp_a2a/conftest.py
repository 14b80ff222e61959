from tests.support.mcp_replicas import scenario  # noqa: F401
from tests.unit.server.api.conftest import server, server_options  # noqa: F401
