# A raftcache node (docs/how-to/operations/docker.md). Build from the top of the repository:
#
#   docker build -f deploy/Dockerfile -t raftcache .                                  compiles raftcache
#   docker build -f deploy/Dockerfile -t raftcache --build-arg WHEEL_FROM=dist .      takes a ready wheel from dist/
#
# Both images must have the same `python` at the same path, and BUILD_IMAGE needs a C compiler to compile.
# Debian, not Alpine: the storage engine has no wheels for musl.
ARG BUILD_IMAGE=python:3.12-bookworm
ARG BASE_IMAGE=python:3.12-slim-bookworm
ARG WHEEL_FROM=source

FROM ${BUILD_IMAGE} AS builder
# For a package index of your own. Packages are installed from the lock files, with hashes, wherever they come from.
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /source

# This stage uses the same tools as `make native`.
FROM builder AS compile
COPY requirements/dev.txt ./
RUN python -m venv /opt/build && /opt/build/bin/pip install --no-compile --require-hashes -r dev.txt
COPY pyproject.toml README.md CHANGELOG.md LICENSE ./
COPY docs docs
COPY deploy/compiled_build.py deploy/spell_out.py deploy/
COPY raftcache raftcache
RUN HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 /opt/build/bin/hatchling build -t wheel

FROM scratch AS wheel-from-source
COPY --from=compile /source/dist/*.whl /

FROM scratch AS wheel-from-dist
COPY dist/*.whl /

# The name is that of a stage above, so it has no tag.
# hadolint ignore=DL3006
FROM wheel-from-${WHEEL_FROM} AS wheel

FROM builder AS install
COPY requirements/server.txt ./
RUN python -m venv /opt/raftcache && /opt/raftcache/bin/pip install --require-hashes -r server.txt
COPY --from=wheel / /wheels
# Of several wheels, pip takes the newest that fits this Python and platform, and prefers a compiled one.
RUN /opt/raftcache/bin/pip install --no-deps --no-index --pre --find-links /wheels raftcache

FROM ${BASE_IMAGE}
# A new volume gets the owner of the folder on which it is mounted, so the folder for backups exists too.
RUN groupadd --gid 10001 raftcache \
    && useradd --no-log-init --uid 10001 --gid 10001 --home-dir /var/lib/raftcache --shell /usr/sbin/nologin raftcache \
    && install -d -o 10001 -g 10001 -m 0700 /var/lib/raftcache /var/backups/raftcache
COPY --from=install /opt/raftcache /opt/raftcache
# STATE_DIRECTORY is the default of node.data_dir, which a settings file may change.
ENV PATH=/opt/raftcache/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    STATE_DIRECTORY=/var/lib/raftcache \
    HEALTHCHECK_URL=http://127.0.0.1:7402/livez
USER 10001:10001
VOLUME /var/lib/raftcache
# The client, peer and admin ports. By default they listen on loopback: set RAFTCACHE_LISTEN__*, and either certificates
# (RAFTCACHE_TLS__*) and RAFTCACHE_AUTH__REQUIRED=true (docs/how-to/operations/tls.md) or, in a network of your own,
# RAFTCACHE_TLS__INSECURE=true (compose.yaml).
# Mount the directory of the certificates, not single files: a file that is replaced on the host stays old in a container.
# With `serve --processes auto` each node has further ports (docs/how-to/operations/install.md).
EXPOSE 7400 7401 7402
STOPSIGNAL SIGTERM
# Liveness only: a restart does not help a node without quorum. The check tries HTTPS first, because a port
# with TLS logs each plain request. It sends no secret, so it need not verify the certificate. It has no certificate
# of its own: write tls.client_auth = "required, admin=off" if clients need one.
HEALTHCHECK --interval=5s --timeout=10s --start-period=60s --retries=3 \
    CMD ["python", "-c", "import os, ssl, urllib.request as u\nurl = os.environ['HEALTHCHECK_URL']\ntry: u.urlopen(url.replace('http:', 'https:'), timeout=5, context=ssl._create_unverified_context())\nexcept OSError: u.urlopen(url, timeout=5)"]
ENTRYPOINT ["raftcache"]
CMD ["serve"]
