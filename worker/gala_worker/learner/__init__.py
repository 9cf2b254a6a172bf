"""One rank from start to exit. Read `worker.py` first, then `loop.py`."""
