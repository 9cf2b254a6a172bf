"""Blocked connections on the in-memory network."""

from doubles.network import MemoryTransport


def block(monkeypatch, is_blocked):
    """Refuse new connections if `is_blocked(sender, receiver)`. Return the growing set of the refused pairs."""
    connect, refused = MemoryTransport.connect, set()

    def filtered(self, address, make_session):
        if (target := self.network.at(address)) and is_blocked(self.rank, target.rank):
            refused.add((self.rank, target.rank))
            address = "nowhere:1"
        return connect(self, address, make_session)

    monkeypatch.setattr(MemoryTransport, "connect", filtered)
    return refused
