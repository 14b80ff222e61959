"""Messages, commands and formats that the client and the server share."""
