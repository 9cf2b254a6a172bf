"""Optimisers and momentum rules on one flat parameter vector."""
