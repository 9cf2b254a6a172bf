#!/usr/bin/env bash
# Writes the lock files that the images install from; `make lock` runs it. A pin stays while pyproject.toml allows it.
#     update.sh [options of `uv pip compile`, such as --upgrade or --upgrade-package NAME]
#
#   TORCH         torch's requirement, without a suffix
#   TORCH_BUILDS  the builds of torch to lock besides the default one, such as "cpu cu126"
#   TORCH_WHEELS  a folder with the wheels of these builds, for a machine that does not reach PyTorch's indexes
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
: "${TORCH:?set it as the Makefile does}" "${TORCH_BUILDS=cpu}"
options=("$@")

lock() { # NAME INPUT_OR_OPTION...
	uv pip compile --quiet --generate-hashes --only-binary :all: --no-annotate --custom-compile-command 'make lock' \
		--python-version "$(cat .python-version)" --python-platform x86_64-manylinux_2_36 --output-file "locks/$1.txt" "${@:2}" "${options[@]}"
}

python3 -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["build-system"]["requires"], sep="\n")' |
	lock build -
lock operator pyproject.toml --extra operator
# torch has a file for each build, with its dependencies at the versions that the other packages got.
echo torch | lock worker pyproject.toml --extra worker --extra report --extra mlflow --extra wandb --excludes -
echo "$TORCH" | lock "torch-${TORCH#torch==}" - --constraints locks/worker.txt
for build in $TORCH_BUILDS; do
	origin=(--torch-backend "$build")
	[ -z "${TORCH_WHEELS:-}" ] || origin=(--find-links "$TORCH_WHEELS")
	echo "$TORCH+$build" | lock "torch-${TORCH#torch==}+$build" - --constraints locks/worker.txt "${origin[@]}"
done
