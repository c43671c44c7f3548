"""The web application: `gunicorn web:app`, without `--preload`."""

import os

from flask import Flask
from tasks import halve_price, shop

app = Flask(__name__)
shop.start()  # Only Kubernetes needs this: a pod gets no request until its member is ready.


@app.get("/health")
def health():
    return {"worker": os.getpid()}


@app.get("/prices/<item>")
def get_price(item):
    return {"price": shop.get(item)}


@app.put("/prices/<item>/<int:price>")
def set_price(item, price):
    with shop.lock(item):  # Otherwise a sale could overwrite the new price.
        shop.set(item, price)
    return {"price": price}


@app.post("/sales/<item>")
def start_sale(item):
    """Needs the broker and the worker of compose.yaml."""
    return {"task": halve_price.delay(item).id}
