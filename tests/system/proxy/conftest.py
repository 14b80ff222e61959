from tests.support.callers import reset_shared_clients  # noqa: F401
from tests.support.node_fixtures import server, server_options  # noqa: F401
