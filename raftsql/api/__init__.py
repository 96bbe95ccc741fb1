"""The four APIs for clients: the driver's frames, gRPC, SQL over HTTP and the web console."""
