"""HTTP requests, responses and errors, shared by SQL over HTTP and the console."""
