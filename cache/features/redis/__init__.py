"""Redis commands on keys, as operations on the rows of a store."""
