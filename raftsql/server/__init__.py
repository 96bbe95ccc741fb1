"""The node process: settings, metrics, logs, and the assembly of the other packages."""
