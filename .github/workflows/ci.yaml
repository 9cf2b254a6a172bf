# Tests every pull request, and publishes a release for a tag vX.Y.Z. RELEASING.md describes both.
# tests/project/test_workflow.py runs the release's steps by their names.
name: ci
on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash # with pipefail

jobs:
  # All tests but those of tests/cluster, whose node needs Debian with cgroup v1. That includes the long ones.
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install, with the CPU build of torch
        run: |
          make install-dev
          echo "$CONDA/condabin" >> "$GITHUB_PATH"
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      - name: Check and test
        run: make check test-local
        env:
          GALA_REQUIRE_KUBERNETES: "1"
          GALA_REQUIRE_BROWSER: "1" # the runner has Chrome

  release:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write # the release
      packages: write # the images and the chart
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Read the version and its changes
        run: |
          version=$(python -c 'import tomllib; print(tomllib.load(open("pyproject.toml", "rb"))["project"]["version"])')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error file=pyproject.toml::the version is $version, so the tag must be v$version, not $GITHUB_REF_NAME"
            exit 1
          fi
          awk -v version="$version" '/^## / { wanted = ($2 == version); next } wanted' CHANGELOG.md > "$RUNNER_TEMP/notes.md"
          if [ ! -s "$RUNNER_TEMP/notes.md" ]; then
            echo "::error file=CHANGELOG.md::add the section '## $version'"
            exit 1
          fi
          # An image's name has no capitals.
          printf '%s\n' "VERSION=$version" "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
      - name: Install the build tools
        run: python -m pip install --require-hashes --only-binary ':all:' -r locks/build.txt
      - name: Build the wheel
        run: python -m pip wheel --no-index --no-deps --no-build-isolation --wheel-dir dist .
      - name: Package the chart
        # It names the images by tag. A digest among the defaults would override the repository or tag that a user sets.
        run: |
          chart=$RUNNER_TEMP/gala-operator
          cp -r charts/gala-operator "$chart"
          sed -i "$chart/values.yaml" "$chart/README.md" \
            -e "s#registry.invalid/set-image.repository#$REGISTRY/gala-operator#" \
            -e "s#registry.invalid/set-worker.image.repository#$REGISTRY/gala-worker#"
          helm package "$chart" --destination dist
      - name: Make room for the worker image
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      - name: Log in to the registry
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - name: Publish the images
        # Docker's default builder cannot store attestations.
        run: |
          docker buildx create --use --driver docker-container
          for target in operator worker; do
            docker buildx build --target "$target" --tag "$REGISTRY/gala-$target:$VERSION" \
              --provenance=mode=max --sbom=true --push \
              --label "org.opencontainers.image.version=$VERSION" \
              --label "org.opencontainers.image.revision=$GITHUB_SHA" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          done
      - name: Publish the chart
        run: helm push "dist/gala-operator-$VERSION.tgz" "oci://$REGISTRY/charts"
      - name: Publish the release
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "GALA $VERSION" --notes-file "$RUNNER_TEMP/notes.md"
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
