"""Keys and certificates, by which nodes prove who they are."""
