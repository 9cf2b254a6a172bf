"""The built-in MLP and the action distributions in NumPy, which is faster than torch for small networks."""
