"""The status of each host, and all that a page or a command derives from it."""
