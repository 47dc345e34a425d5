# One stage for each service, and `serve` for all of them in one container.
# docker-bake.hcl builds them all, by default for both architectures, with their SBOMs.
#   docker build --file deploy/docker/Dockerfile --target draft --build-arg DEVICE=cuda .

# Both need Python 3.14 and the same C library. The builder also needs pip and a C++ compiler.
ARG PYTHON_IMAGE=docker.io/library/python:3.14.8-slim-bookworm
ARG BUILDER_IMAGE=docker.io/library/python:3.14.8-bookworm
ARG VLLM_IMAGE=docker.io/vllm/vllm-openai:v0.35.0

FROM ${PYTHON_IMAGE} AS python
ENV PATH=/opt/venv/bin:$PATH PYTHONUNBUFFERED=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# Otherwise gRPC logs every failed TLS handshake.
ENV GRPC_VERBOSITY=ERROR

# The wheel contains the compiled kernels, so no other stage needs a compiler.
# They copy it, because buildah 1.28 mounts a cached stage without its last layer.
FROM ${BUILDER_IMAGE} AS wheel
WORKDIR /source
ENV PIP_CONSTRAINT=/source/constraints.txt PACELINE_KERNEL_BUILD_DIR=/kernels PACELINE_ALL_KERNELS=1
# The kernels take minutes to compile, so their layer depends on no other source.
COPY constraints.txt hatch_build.py ./
COPY services/paceline/engine/backends/cpu/variants.py services/paceline/engine/backends/cpu/
COPY services/paceline/engine/backends/cpu/kernels services/paceline/engine/backends/cpu/kernels
RUN pip install --no-cache-dir --target /hatchling hatchling \
    && PYTHONPATH=/hatchling python hatch_build.py "$PACELINE_KERNEL_BUILD_DIR"
COPY pyproject.toml README.md LICENSE ./
COPY services services
COPY clients clients
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /wheel .

FROM python AS base
COPY constraints.txt /opt/paceline/
RUN python -m venv /opt/venv && useradd --uid 10001 --user-group --home-dir /tmp paceline
LABEL org.opencontainers.image.title=paceline org.opencontainers.image.licenses=Apache-2.0

FROM base AS router
COPY --from=wheel /wheel /wheel
RUN pip install --no-cache-dir --constraint /opt/paceline/constraints.txt "$(echo /wheel/*.whl)[router,cli]"
USER 10001:10001
EXPOSE 8000 9000 9002
ENTRYPOINT ["python", "-m", "paceline.router"]

# Verifiers and draft models on GPUs. vLLM's image has the CUDA compiler and prebuilt kernels that it needs at run time.
FROM ${VLLM_IMAGE} AS verifier-vllm
ENV PYTHONUNBUFFERED=1 GRPC_VERBOSITY=ERROR VLLM_NO_USAGE_STATS=1
LABEL org.opencontainers.image.title=paceline org.opencontainers.image.licenses=Apache-2.0
# The image's GPU packages become constraints, so a conflict fails the build instead of replacing one of them.
# Unlike pip, uv honours the image's override of torch's NCCL pin.
COPY --from=wheel /wheel /wheel
RUN uv pip list --system --format freeze | grep -E '^(vllm|torch|triton|flashinfer|nvidia|cuda)' > /tmp/pinned.txt \
    && uv pip install --system --no-cache --constraint /tmp/pinned.txt "$(echo /wheel/*.whl)[vllm,cli]" \
    && rm /tmp/pinned.txt
# The chart runs `python`, which this image lacks.
RUN ln -sf /usr/bin/python3 /usr/local/bin/python \
    && useradd --uid 10001 --user-group --home-dir /tmp paceline \
    && install --directory --owner 10001 --group 10001 /models \
    && mkdir /opt/paceline \
    && ln -s "$(python -c 'import paceline; print(*paceline.__path__)')/drafters/shipped" /opt/paceline/drafters
WORKDIR /
USER 10001:10001
EXPOSE 9000 9001 9002
ENTRYPOINT ["python", "-m", "paceline.verifier"]

FROM verifier-vllm AS serve-vllm
USER root
RUN uv pip list --system --format freeze | grep -E '^(vllm|torch|triton|flashinfer|nvidia|cuda)' > /tmp/pinned.txt \
    && uv pip install --system --no-cache --constraint /tmp/pinned.txt "$(echo /wheel/*.whl)[vllm,all]" \
    && rm /tmp/pinned.txt
ENV PACELINE_HOME=/models/paceline HF_HOME=/models/huggingface VLLM_CACHE_ROOT=/models/vllm
# Compiled kernels stay on the volume. Under a read-only root, /tmp is a tmpfs from which no library can be loaded.
ENV TRITON_CACHE_DIR=/models/compiled/triton TORCHINDUCTOR_CACHE_DIR=/models/compiled/inductor
ENV FLASHINFER_WORKSPACE_BASE=/models/compiled/flashinfer
USER 10001:10001
EXPOSE 8000
ENTRYPOINT ["paceline", "serve", "--host", "0.0.0.0"]

# Native verifiers and draft workers share all layers.
# PyPI's torch includes the CUDA libraries; the node provides the driver.
FROM base AS worker
ARG DEVICE=cpu
# The options with which pip finds the CPU build of torch.
ARG TORCH_CPU_SOURCE="--index-url https://download.pytorch.org/whl/cpu"
RUN if [ "$DEVICE" = cpu ]; then set -- --no-deps $TORCH_CPU_SOURCE; fi \
    && pip install --no-cache-dir --constraint /opt/paceline/constraints.txt "$@" torch
COPY --from=wheel /wheel /wheel
RUN pip install --no-cache-dir --constraint /opt/paceline/constraints.txt "$(echo /wheel/*.whl)[verifier,draft,cli]" \
    && ln -s /opt/venv/lib/python3.14/site-packages/paceline/drafters/shipped /opt/paceline/drafters \
    && install --directory --owner 10001 --group 10001 /models
# GKE mounts the driver in this folder without registering it with the dynamic linker.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64
# Otherwise torch sends some CUDA operations to Triton, which needs a C compiler at run time.
ENV TORCH_DISABLE_NATIVE_JIT=1
USER 10001:10001
EXPOSE 9000 9001 9002

FROM worker AS serve
USER root
RUN pip install --no-cache-dir --constraint /opt/paceline/constraints.txt "$(echo /wheel/*.whl)[all]"
ENV PACELINE_HOME=/models/paceline HF_HOME=/models/huggingface
USER 10001:10001
EXPOSE 8000
ENTRYPOINT ["paceline", "serve", "--host", "0.0.0.0"]

FROM worker AS verifier
ENTRYPOINT ["python", "-m", "paceline.verifier"]

FROM worker AS draft
ENTRYPOINT ["python", "-m", "paceline.draft"]
