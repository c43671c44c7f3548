"""The contenders of `bench_tasks.py`.

Each module has `WORKERS`, the commands of its worker processes, and `submitting`, which yields a function
that submits one task. Every task calls `count_done`. `BENCH_URL` names the server.
"""
