"""SQL over HTTP, for curl and for clients in other languages.

The console shares the modules `errors` and `messages`.
"""
