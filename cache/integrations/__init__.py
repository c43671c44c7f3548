"""Backends for other frameworks. Each module imports its own framework; see `docs/frameworks.md`."""
