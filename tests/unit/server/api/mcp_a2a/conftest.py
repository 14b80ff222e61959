from tests.support.mcp_replicas import scenario  # noqa: F401
