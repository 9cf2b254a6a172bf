#!/usr/bin/env bash
# Installs Debian's Slurm and the network tools for tests/hosts, unless they are there.
set -euo pipefail
! hash slurmctld slurmd sbatch munged ip nft 2>/dev/null || exit 0
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
	echo "the tests of several hosts need root, and Debian's Slurm" >&2
	exit 1
fi
apt-get -q update
DEBIAN_FRONTEND=noninteractive apt-get -q install -y --no-install-recommends slurmctld slurmd slurm-client munge iproute2 nftables
