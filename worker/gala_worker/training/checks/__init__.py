"""The checks that watch a learner's training, its pace and its memory, and give notices or raise."""
