"""Discovery APIs that list the running MCP servers and A2A agents."""
