"""The compiled core: its C sources, the choice between it and Python, and its build."""
