"""Integrations with HTTP clients, web servers and other libraries, one module or package each.

Nothing is imported here, because each module needs its own library.
"""

__all__: list[str] = []
