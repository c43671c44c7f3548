"""The places that the first argument of `App` can name. Each opens its `Database`."""
