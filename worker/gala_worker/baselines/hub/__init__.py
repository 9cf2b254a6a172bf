"""The parameter server of A3C and IMPALA: actors send contributions to the hub (rank 0), which returns parameters.

`server` is for rank 0, and `client` for every other rank. See worker/gala_worker/gossip/README.md.
"""
