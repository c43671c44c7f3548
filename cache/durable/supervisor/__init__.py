"""`cache worker`: runs the workers of an app as child processes, and ends those that misbehave."""
