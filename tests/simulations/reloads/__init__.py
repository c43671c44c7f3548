"""Random reloads of real worker processes: `./task reloads`.

Workers increment counters and read keys while a supervisor stops and starts them as gunicorn does. Every
worker ends by SIGTERM, so the cache must keep everything. A seed fixes the supervisor's steps, but not the
timing of the processes. `simulated.py` and `outages.py` run in the simulator; the latter also kills workers.
"""
