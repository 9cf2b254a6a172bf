"""Where, in which order and with which seeds an evaluation's episodes are played."""
