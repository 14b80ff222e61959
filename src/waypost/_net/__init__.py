"""The code that the server and the proxy share to serve many connections."""
