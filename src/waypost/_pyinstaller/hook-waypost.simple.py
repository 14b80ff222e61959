"""Leaves out two large imports. ``hook-waypost.py`` adds them if the program needs them."""

excludedimports = ["httpx2", "waypost._server"]
