"""The results pod, `python -m gala_worker.results`, which finalises a run whose learners have separate disks.

__main__   signals and exit codes
pipeline   the main path: download, average and evaluate, serve
download   the download of the learners' files
storing    the use of the run's object storage; `report_process` writes the report for it
hosted     the same pipeline inside a finished learner, when the results pod cannot start
archive    the run directory as a tar
server     the HTTP routes
"""
