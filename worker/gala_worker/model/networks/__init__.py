"""The trunks of a policy: the built-in networks, users' networks, and their inputs."""
