"""Formats and clients of other systems, shared by the APIs, the sync and the engines."""
