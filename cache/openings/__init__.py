"""The openings of `cluster://` URLs that need a whole `Node`, and the options of those URLs."""
