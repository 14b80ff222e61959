"""Lists the MCP servers and A2A agents that are alive, and passes their calls on to a replica."""
