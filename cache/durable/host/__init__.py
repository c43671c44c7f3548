"""The store of one host: a journal that all its processes append to."""
