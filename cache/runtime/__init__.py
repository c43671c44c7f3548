"""Threads, event loops, forks, clocks, files and logs: the process that everything else runs in."""
