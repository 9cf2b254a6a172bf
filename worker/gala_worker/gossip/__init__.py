"""The gossip protocol: sending parameters, mixing them, and repairing the topology. See README.md here."""
