"""SQL over HTTP, for curl and for clients in other languages."""
