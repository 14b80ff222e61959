"""Nacos's instance format and naming rules."""
