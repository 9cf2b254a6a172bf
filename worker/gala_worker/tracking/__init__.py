"""Reports to experiment trackers (`spec.tracking`), by a process that follows the run's files.

The files are the queue, so an outage costs no memory, and no learner waits. As with the storage, `gala run` has one
such process for the whole run; in a cluster each learner has its own, and the results pod sends the rest.
`gala.processes.trackers` starts them.
"""
