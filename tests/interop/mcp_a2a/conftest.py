from tests.unit.server.api.conftest import server, server_options  # noqa: F401
from tests.unit.server.api.mcp_a2a.conftest import scenario  # noqa: F401
