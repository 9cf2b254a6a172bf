#!/usr/bin/env bash
# Installs Debian's Chromium and a font for the dashboard's tests, unless a browser that they can use is on PATH.
set -euo pipefail
for name in chromium google-chrome chromium-browser; do
	! command -v $name >/dev/null || exit 0
done
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
	echo "the dashboard's tests need chromium on PATH; only root on Debian can install it here" >&2
	exit 1
fi
apt-get -q update
DEBIAN_FRONTEND=noninteractive apt-get -q install -y --no-install-recommends chromium fonts-dejavu-core
