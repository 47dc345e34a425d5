# Stand-ins for the official Python images, for machines without a registry. The folder `debian` is from debootstrap.

# Like python:slim, it has no compiler, no OpenMP runtime and no procps.
FROM scratch AS runtime
COPY debian /
ENV PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates netbase python3-venv python-is-python3 \
    && rm -r /var/cache/apt /var/lib/apt/lists/*

FROM runtime AS builder
RUN apt-get update && apt-get install --yes --no-install-recommends g++ python3-pip && apt-get clean
