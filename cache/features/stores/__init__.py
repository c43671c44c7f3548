"""A database behind a map: read-through, write-through and write-behind."""
