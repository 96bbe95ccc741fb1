"""Reproducible benchmarks. Run `python -m benchmarks`, or one module such as `benchmarks.core`."""
