"""Creation of one Gymnasium environment as a user wrote it, and the checks of what it returns.

`lookup` resolves an id, `single` creates and guards one environment, `native` and `batched` do so for a
vector entry point, `games` adapts PettingZoo, and `conformance` compares observations with their space. `registry`
combines them into a vector environment.
"""
