"""The tables of durable work, and the operations on them. They do no I/O beyond their transaction."""
