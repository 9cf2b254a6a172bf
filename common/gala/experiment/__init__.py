"""`gala experiment`: a resumable matrix of runs, defined in one document.

    definition   the GalaExperiment schema
    matrix       expands a definition into run documents
    draft        builds one run's spec and tracks the origin of each value
    naming       derives a run's name from its levels
    folder       runs/<experiment>/: its files, its lock and each run's stored status
    runner       the main loop: start runs, poll them, record their status
    backend      the interface between the runner and the place where runs execute
    machine      the local backend: one `gala run` process per run
    progress     counts and ETA
    table        terminal output

`gala.formats.experiment_index` defines experiment.json, which the report reads. The cluster backend is
`gala.remote.experiments`; this package does not import it.
"""
