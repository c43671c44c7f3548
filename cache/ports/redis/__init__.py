"""The Redis port: connections, and the commands that need one."""
