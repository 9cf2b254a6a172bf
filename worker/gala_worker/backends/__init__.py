"""The code that is particular to a device: `cpu`, `cuda`, and the `choice` between them."""
