"""Eureka's JSON and XML formats and its naming rules."""
