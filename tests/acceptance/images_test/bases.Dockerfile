# Stand-ins for the official Python images, for machines without a registry. The folder `debian` is from debootstrap,
# and `python` is a copy of the interpreter that runs the test.

# Like python:slim, it has no compiler, no OpenMP runtime and no procps.
FROM scratch AS runtime
COPY debian /
COPY python /usr/local
ENV PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates netbase libffi8 libreadline8 libsqlite3-0 \
    && ldconfig \
    && ln -sf python3 /usr/local/bin/python \
    && python -m ensurepip \
    && ln -sf pip3 /usr/local/bin/pip \
    && rm -r /var/cache/apt /var/lib/apt/lists/*

FROM runtime AS builder
RUN apt-get update && apt-get install --yes --no-install-recommends g++ && apt-get clean
