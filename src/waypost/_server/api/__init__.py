"""The server's APIs, each of which translates one protocol into registry operations.

An API only parses requests and renders responses. All decisions are made by the registry.
"""
