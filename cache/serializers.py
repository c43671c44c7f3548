"""`SignedPickle`, and the protocol of an application's own serializer."""

from cache.values.serializers import Serializer, SignedPickle

__all__ = ["Serializer", "SignedPickle"]
