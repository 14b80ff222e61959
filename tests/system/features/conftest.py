from tests.unit.server.registry.sites.conftest import world  # noqa: F401
