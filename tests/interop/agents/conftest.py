from tests.unit.server.api.agents.conftest import scenario  # noqa: F401
from tests.unit.server.api.conftest import server, server_options  # noqa: F401
