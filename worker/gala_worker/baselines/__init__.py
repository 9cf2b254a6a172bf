"""The algorithms that GALA is compared with. They get corrections, but no new features.

allreduce/          synchronous A2C and PPO
parameter_server/   A3C and IMPALA
hub/                the protocol of those two
"""
