from tests.unit.server.api.conftest import server, server_options  # noqa: F401
from tests.unit.server.api.rest.conftest import registry_class, world  # noqa: F401
