"""Eureka's instance format and naming rules."""
