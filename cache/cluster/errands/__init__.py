"""Errands: a member runs a processor or calls a `MapStore` for a caller that lacks that code."""
