"""What every door over HTTP stands on.

Reading order: ``server`` (the port), ``connection`` and ``exchange`` (from bytes to a request, and
back), ``doors`` (whose request it is), ``door`` (what a door does with it), ``router``.
"""
