"""The rows of ``test_stacks.py``."""
