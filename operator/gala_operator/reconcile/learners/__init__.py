"""The learners' pods: their creation, replacement and eviction, and the ring that they form."""
