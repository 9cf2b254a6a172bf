"""The supervisor of a pod with several learners, `python -m gala_worker.pod`. It does not import torch.

It does for each learner what the kubelet does for a pod's only one: it probes, restarts and stops it, and collects its
log. `gala.formats.pod_status` defines its protocol with the operator.
"""
