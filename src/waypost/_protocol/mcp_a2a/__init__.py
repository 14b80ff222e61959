"""Descriptions of MCP servers and A2A agents."""
