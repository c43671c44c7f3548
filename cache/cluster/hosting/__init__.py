"""The workers of a host are one member, which runs in a process that they start themselves."""
