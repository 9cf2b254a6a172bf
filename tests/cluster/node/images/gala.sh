#!/usr/bin/env bash
# Builds the project's two images for the test cluster and prints their names:
#     gala.sh              localhost/gala-operator:<key> and localhost/gala-worker:<key>, a line each
#     gala.sh --load       and loads them into the node, if there is one
#     gala.sh --stock      and adds them to the stock, for nodes that start later
#     gala.sh --names      prints the names of the images built last
# The key is a hash of the image's inputs, so an existing image is not built again and different
# code never shares a tag.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../env.sh"
latest=$GALA_CACHE/images-built # the names of those built last, for deploy.sh
if [ "${1:-}" = --names ]; then
	[ -e "$latest" ] || die "no images yet: make images"
	cat "$latest"
	exit 0
fi
project=$(cd "$GALA_HOME/../../.." && pwd)
cd "$project"

content() { # PATH...: a hash of the files' names and contents
	find "$@" -type f ! -name '*.pyc' -print0 | sort -z | xargs -0 sha256sum | sha256sum
}
common=(Dockerfile .dockerignore pyproject.toml locks common examples tests/cluster/node/images/base.sh)
# The tag begins with a letter, because helm's --set reads an all-digit hash as a number.
operator=localhost/gala-operator:of-$(content "${common[@]}" operator | cut -c1-12)
worker=localhost/gala-worker:of-$(content "${common[@]}" worker | cut -c1-12)
mkdir -p "$GALA_CACHE"
exec 9>"$GALA_CACHE/.images-lock"
flock 9
# Compiling all packages would be the largest part of the build, so only these imports get bytecode. The pods compile
# any other module each time that they import it.
operator_imports=(gala_operator.__main__)
worker_imports=(
	gala_worker.{__main__,bootstrap,evaluate,learner.worker,pod.runner,results.pipeline} gala.report.run_figures.plots
	gymnasium.envs.classic_control obstore
)
volumes=()
compile() { # NAME MODULE...
	local name=$1 container
	shift
	container=$(buildah from --pull-never "$name")
	buildah run "${volumes[@]}" --user 0 --env PYTHONDONTWRITEBYTECODE= "$container" python -c "$(printf 'import %s\n' "$@")"
	buildah commit -q --rm --format docker "$container" "$name" >/dev/null
}
build() { # NAME TARGET
	local name=$1 target=$2
	local -n imports=${target}_imports
	! buildah inspect --type image "$name" >/dev/null 2>&1 || return 0
	log "building $name"
	SECONDS=0
	"$GALA_HOME/images/build.sh" "$name" "$project" --target "$target" "${volumes[@]}" \
		--label "org.opencontainers.image.version=${name##*:}"
	compile "$name" "${imports[@]}"
	log "built $name in $SECONDS s"
	# Remove older images; layers shared with the new one stay.
	buildah images --format '{{.Name}}:{{.Tag}}' | grep "^${name%:*}:" | { grep -vxF "$name" || true; } | tail -n +3 |
		xargs -r buildah rmi >/dev/null || log "an earlier image stays: a build still uses it"
}
[ -e "$CONTAINERS_STORAGE_CONF" ] || "$GALA_HOME/images/base.sh"
build "$operator" operator
for package in "${GALA_CUDA_PACKAGES[@]}"; do
	mkdir -p "$GALA_CUDA/$package"
	volumes+=(-v "$GALA_CUDA/$package:$GALA_SITE_PACKAGES/$package")
done
build "$worker" worker
[ "${1:-}" != --stock ] || "$GALA_HOME/load-image.sh" --stock "$operator" "$worker" >&2
flock -u 9 # several nodes may load them at once
if [ "${1:-}" = --load ]; then
	if [ -e "$GALA_STATE/run/node-ready" ]; then
		"$GALA_HOME/load-image.sh" --buildah "$operator" "$worker" >&2
		log "loaded into the cluster under $GALA_STATE"
	else
		log "no cluster is up: \`make cluster-up\`, and \`make images\` again to load them"
	fi
fi
printf '%s\n' "$operator" "$worker" | tee "$latest"
