"""Readers of the formats of older releases. No other package knows those formats."""
