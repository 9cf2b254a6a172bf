# GALA's two images. They share nothing but their base: the operator has no torch, the worker no Kubernetes client.
#
#   docker build --target operator -t gala-operator .
#
# The worker image has one of three builds of torch. Pass both arguments: the suffix in TORCH selects the build.
# CUDA 13.2 (NVIDIA driver 580 or newer; Turing to Blackwell GPUs):
#   docker build --target worker -t gala-worker .
# CUDA 12.6 (driver 525 or newer; Maxwell to Hopper GPUs, V100 included), which ends with torch 2.14:
#   docker build --target worker -t gala-worker:cu126 \
#     --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu126 --build-arg TORCH=torch==2.14.1+cu126 .
# CPU only:
#   docker build --target worker -t gala-worker:cpu \
#     --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu --build-arg TORCH=torch==2.16.0+cpu .
#
# Python packages are installed from the lock files in locks/, which are for Python 3.14; pip checks every hash.
# They list all dependencies, and with --no-deps an older pip does not take one with extras for unpinned.
# For a reproducible build pin the base too: --build-arg BASE_IMAGE=python:3.14-slim-bookworm@sha256:...
ARG BASE_IMAGE=python:3.14-slim-bookworm

# An empty virtual environment. Only wheels go into it: a source package would be built with tools that no lock names.
FROM ${BASE_IMAGE} AS environment
ENV PIP_NO_CACHE_DIR=1 \
    PIP_ONLY_BINARY=:all:
RUN python -m venv --without-pip /opt/gala

# GALA's packages and commands, without the virtual environment that is used to install them.
FROM environment AS code
COPY locks/build.txt /locks/
RUN python -m pip install --no-deps --require-hashes -r /locks/build.txt
COPY . /src
RUN python -m pip wheel --no-index --no-deps --no-build-isolation --wheel-dir /dist /src \
 && python -m pip --python /opt/gala/bin/python install --no-index --no-deps /dist/*.whl \
 && rm -rf /opt/gala/lib64 /opt/gala/include /opt/gala/pyvenv.cfg /opt/gala/bin/python* /opt/gala/bin/[Aa]ctivate*

FROM environment AS operator-packages
COPY locks/operator.txt /locks/
RUN python -m pip --python /opt/gala/bin/python install --no-deps --require-hashes -r /locks/operator.txt

FROM environment AS worker-packages
# PyPI's torch for Linux includes CUDA. PyTorch's indexes have the builds for CPUs and for other CUDA versions.
ARG TORCH=torch==2.16.0
ARG TORCH_INDEX=
COPY locks/torch-*.txt /locks/
# Removing torch's C++ headers, tests and tools, which are not needed at run time, saves 190 MB.
RUN lock="/locks/torch-${TORCH#torch==}.txt" \
 && if [ -e "$lock" ]; then set -- --no-deps --require-hashes -r "$lock"; \
    else echo "warning: no lock file for ${TORCH}, so its hashes are not checked; see RELEASING.md" >&2; set -- "${TORCH}"; fi \
 && python -m pip --python /opt/gala/bin/python install ${TORCH_INDEX:+--extra-index-url "${TORCH_INDEX}"} "$@" \
 && cd /opt/gala/lib/python*/site-packages/torch \
 && rm -rf include test \
 && find bin -type f ! -name torch_shm_manager -delete
COPY locks/worker.txt /locks/
RUN python -m pip --python /opt/gala/bin/python install --no-deps --require-hashes -r /locks/worker.txt

# The runtime base of both images. The uid 65532 is unassigned on common systems, and numeric so that the kubelet can
# verify runAsNonRoot. The root file system may be read-only: all writes go to /tmp and to volumes.
FROM ${BASE_IMAGE} AS base
RUN echo 'gala:x:65532:65532:GALA:/tmp:/usr/sbin/nologin' >> /etc/passwd \
 && echo 'gala:x:65532:' >> /etc/group
ENV PATH=/opt/gala/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONSAFEPATH=1 \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    HOME=/tmp
WORKDIR /tmp
USER 65532:65532
LABEL org.opencontainers.image.vendor="GALA" \
      org.opencontainers.image.base.name="python:3.14-slim-bookworm"

# The packages are copied, not installed from a mount: buildah reuses the cached layer of such an installation even if
# the mount's content has changed.
FROM base AS operator
COPY --from=operator-packages /opt/gala /opt/gala
COPY --from=code /opt/gala /opt/gala
LABEL org.opencontainers.image.title="gala-operator" \
      org.opencontainers.image.description="Reconciles GalaRuns into gossiping actor-learners" \
      org.opencontainers.image.licenses="Apache-2.0"
EXPOSE 8080
ENTRYPOINT ["python", "-m", "gala_operator"]

FROM base AS worker
COPY --from=worker-packages /opt/gala /opt/gala
COPY --from=code /opt/gala /opt/gala
# GKE's device plugin mounts the NVIDIA driver under /usr/local/nvidia and does not register it with the dynamic linker.
# By default torch sends some bmm calls to Triton, which needs a C compiler; the image has none.
# Slurm's Pyxis adds the driver only to an image that has the two NVIDIA variables (enroot's hook 98-nvidia.sh).
ENV PATH=${PATH}:/usr/local/nvidia/bin \
    LD_LIBRARY_PATH=/usr/local/nvidia/lib64 \
    NVIDIA_VISIBLE_DEVICES=all \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility \
    TORCH_DISABLE_NATIVE_JIT=1
# GALA is Apache-2.0. The image also contains the Arcade Learning Environment (ale-py) under GPL-2.0-only, torch under
# BSD-3-Clause, and imageio-ffmpeg's build of ffmpeg under GPL-3.0-or-later. These licences apply to redistribution.
LABEL org.opencontainers.image.title="gala-worker" \
      org.opencontainers.image.description="An actor-learner of GALA" \
      org.opencontainers.image.licenses="Apache-2.0 AND BSD-3-Clause AND GPL-2.0-only AND GPL-3.0-or-later"
EXPOSE 7070 7071
CMD ["python", "-m", "gala_worker"]
