"""The node process: settings, bootstrap, component wiring, status, metrics and archiving."""
