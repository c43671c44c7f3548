# One image for the web server, the Celery worker and the cache nodes. In the repository's root:
#   docker build -f examples/deploy/Dockerfile -t shop .
FROM python:3.13-slim

COPY pyproject.toml README.md LICENSE cachegrid_pytest.py /src/
COPY cache /src/cache
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /src/dist /src
RUN pip install --no-cache-dir "$(ls /src/dist/*.whl)[dns,uvloop]" flask gunicorn "celery[redis]"

COPY examples/deploy/web.py examples/deploy/tasks.py /app/
WORKDIR /app
RUN useradd --create-home --uid 1000 shop
USER 1000

# Without a shell in between, the server receives SIGTERM.
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "--workers", "2", "web:app"]
