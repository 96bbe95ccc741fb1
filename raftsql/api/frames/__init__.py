"""The driver's protocol, which exchanges frames over a TCP connection."""
