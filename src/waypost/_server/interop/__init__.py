"""Data formats and clients for other systems, shared by the APIs, sync and the engines."""
