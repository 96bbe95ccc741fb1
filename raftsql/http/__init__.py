"""SQL over HTTP, for curl and for clients in other languages.

The console is built on three of its modules: `errors`, `messages` and `loopback`.
"""
