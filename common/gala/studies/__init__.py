"""The report on an experiment, which `gala.report.write` calls. Training does not depend on it.

analysis/   bootstrap statistics, the epsilon-ball, gradient correlation
figures/    the plots and tables
page        the HTML page
files       the experiment's figures/ directory
"""
