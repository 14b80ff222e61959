from tests.support.node_fixtures import address  # noqa: F401
