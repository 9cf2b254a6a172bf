"""`gala dashboard`: a live, read-only page about the runs of this machine and of a cluster.

    model      the data that the page receives
    ring       a run's snapshot -> the learners' conditions and the edges in use; pure
    history    records -> a run's curve and events, and the comparison of runs; pure
    folders    the runs in local folders
    cluster    the runs in a cluster
    mirror     a temporary copy of a cluster run's metrics and results
    refresher  repeats slow reads in the background
    server     the HTTP server
    static/    the page, in plain JavaScript modules, and the unmodified plot library uPlot from npm

It imports neither numpy nor aiohttp, so it works with the base installation and with the [cluster] extra alone.
"""
