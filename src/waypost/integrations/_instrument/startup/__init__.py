"""The directory that ``waypost run`` puts on PYTHONPATH. It must contain no other module."""
