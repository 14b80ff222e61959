"""Integrations with HTTP clients, web servers and other libraries, one module for each."""
