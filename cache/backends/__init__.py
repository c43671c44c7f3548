"""The places where operations run."""
