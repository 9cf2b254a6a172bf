#!/usr/bin/env bash
# Loads images with the code of an earlier release into the node:
#     release.sh CHECKOUT TAG IMAGE...      each IMAGE, with GALA's packages from CHECKOUT, under the tag TAG
# The other packages stay those of IMAGE, which saves minutes of installing them.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../env.sh"
checkout=$1 tag=$2
shift 2
for image; do
	name=${image%:*}:$tag
	container=$(buildah from --pull-never "$image")
	packages=$(echo "$(buildah mount "$container")"/opt/gala/lib/python3.*/site-packages)
	for package in common/gala operator/gala_operator worker/gala_worker; do
		rm -r "${packages:?}/${package#*/}"
		cp -r "$checkout/$package" "$packages"
	done
	buildah commit -q --rm --format docker "$container" "$name" >/dev/null
	"$GALA_HOME/load-image.sh" --buildah "$name"
	buildah rmi "$name" >/dev/null
done
