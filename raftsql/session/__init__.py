"""Client sessions: validates a client's requests, and runs or forwards them, for every API."""
