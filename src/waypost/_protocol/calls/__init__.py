"""The host names, headers, destinations and settings of calls between services."""
