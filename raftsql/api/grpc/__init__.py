"""The gRPC server, and its services for clients: Database, Admin and Users."""
