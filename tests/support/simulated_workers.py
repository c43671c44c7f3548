"""Workers in the simulator, which has no files: a client that shares the memory of a member's store."""

from cache.cluster.client.copies import Copies


def copies_of(member_store, bytes_max=1 << 24):
    """Return the copies of a new process on a member's host. They outlive that member."""
    return Copies(member_store.store, lambda: member_store.cells, bytes_max)


def make_worker(client, member_store):
    """Let a `ClusterClient` read as a worker of the member with that store does."""
    client.backend.copies = copies = copies_of(member_store)
    client.backend.peek = copies.peek
