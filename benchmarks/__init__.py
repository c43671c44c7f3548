"""The benchmark: each feature through each interface, beside its fastest peer."""
