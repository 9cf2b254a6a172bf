"""`gala join`: a pod's supervisor on a machine without Kubernetes. It does not import torch.

The run's leader stands in for the kubelet and the operator: it supplies the plan, the certificate and the code, and
orders each start of a learner. `gala.hosts.protocol` defines the requests.
"""
