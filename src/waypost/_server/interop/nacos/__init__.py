"""Nacos' instance format and its naming rules."""
