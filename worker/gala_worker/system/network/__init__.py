"""A worker's addresses, its event loop and the base of its HTTP servers."""
