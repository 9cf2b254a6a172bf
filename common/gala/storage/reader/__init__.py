"""Reading a stored run, which needs no lease."""
