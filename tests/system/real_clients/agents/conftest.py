from tests.server.api.agents.conftest import scenario  # noqa: F401
from tests.server.api.conftest import server, server_options  # noqa: F401
