"""The execution of runs, ticks and singletons in one process."""
