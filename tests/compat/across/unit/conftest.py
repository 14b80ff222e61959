from tests.support.node_fixtures import server, server_options  # noqa: F401
from tests.support.sites import network  # noqa: F401
