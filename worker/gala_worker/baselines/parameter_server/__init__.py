"""A3C and IMPALA: rank 0 holds the parameters, and the other ranks send it gradients or rollouts."""
