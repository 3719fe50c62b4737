# The Sturdis container image; see docs/install.md.
# BASE can be any Debian image with Python 3.11 or newer.
ARG BASE=docker.io/library/python:3.13-slim

FROM ${BASE} AS build
WORKDIR /build
RUN python3 -m venv /opt/sturdis && mkdir state
COPY requirements requirements
RUN /opt/sturdis/bin/pip install --no-cache-dir --no-compile --no-deps --only-binary :all: \
    --require-hashes -r requirements/runtime.txt -r requirements/build.txt
COPY pyproject.toml README.md LICENSE ./
COPY scripts/build_backend.py scripts/
COPY src src
# Precompile the bytecode, because the container's root file system is read-only.
# Use hash-based .pyc files, because images do not preserve modification times.
RUN /opt/sturdis/bin/pip install --no-cache-dir --no-compile --no-deps --no-build-isolation . \
    && /opt/sturdis/bin/pip uninstall --quiet --yes flit_core setuptools pip \
    && /opt/sturdis/bin/python3 -m compileall -q --invalidation-mode unchecked-hash /opt/sturdis/lib

FROM ${BASE}
WORKDIR /work
COPY --from=build /opt/sturdis /opt/sturdis
# A new volume for the state of `sturdis watch` inherits its owner from this directory.
COPY --from=build --chown=65532:65532 /build/state /var/lib/sturdis
ENV PATH=/opt/sturdis/bin:/usr/local/bin:/usr/bin:/bin HOME=/tmp PYTHONDONTWRITEBYTECODE=1
# A shell with another HOME, such as `fly ssh console`, must find the running watcher's state.
ENV XDG_STATE_HOME=/tmp/.local/state
USER 65532:65532
ENTRYPOINT ["sturdis"]
