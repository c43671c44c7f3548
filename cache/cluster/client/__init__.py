"""How a call reaches the owner of its key: from a member, a worker or a client."""
