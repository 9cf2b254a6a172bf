"""The user's files and pip requirements (`spec.code`), on their way from a folder to the learners.

`packing` chooses the files, and `bundle` packs them with a `manifest`. `modules`, `sources` and `project` find the
user's modules and what they depend on; `selection`, `ignore_rules` and `repository` find the files of a folder.
`pod_checks` refuses what cannot work in a cluster, and warns of what may not.

`activation` makes a bundle and its `requirements` usable: in a pod, in `gala run`, and when a stored run is evaluated.
`requirement_lines` parses pip's input, and `pip_log` tells an outage of the package index from a mistake.
"""
