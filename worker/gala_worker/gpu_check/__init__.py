"""The GPU check, `python -m gala_worker.gpu_check`: short rings that show whether GALA works on this machine's GPU."""
