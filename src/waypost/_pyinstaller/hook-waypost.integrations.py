"""Leaves out the libraries that shared modules import only if the application uses them."""

excludedimports = ["httpx", "sanic"]
