# A raftcache node. Build from the top of the repository:
#
#   docker build -f deploy/Dockerfile -t raftcache .
#
# Debian, not Alpine: the storage engine has no wheels for musl.
# The compiled build is made in a stage with a compiler, by the same tools as `make native`.
FROM python:3.12-bookworm AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# Install from the lock files, with hashes, so that the image of a commit is reproducible.
COPY requirements /source/requirements
RUN python -m venv /opt/build && /opt/build/bin/pip install --require-hashes -r /source/requirements/dev.txt \
    && python -m venv /opt/raftcache && /opt/raftcache/bin/pip install --require-hashes -r /source/requirements/server.txt
COPY pyproject.toml README.md CHANGELOG.md LICENSE /source/
COPY docs /source/docs
COPY deploy/compiled_build.py deploy/spell_out.py /source/deploy/
COPY raftcache /source/raftcache
WORKDIR /source
RUN HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 /opt/build/bin/hatchling build -t wheel -d /tmp/wheel \
    && /opt/raftcache/bin/pip install --no-deps /tmp/wheel/*.whl

FROM python:3.12-slim-bookworm
RUN useradd --system --uid 10001 --home-dir /var/lib/raftcache --shell /usr/sbin/nologin raftcache \
    && install -d -o 10001 -g 10001 -m 0700 /var/lib/raftcache
COPY --from=build /opt/raftcache /opt/raftcache
# STATE_DIRECTORY is the default of node.data_dir, which a settings file may change.
ENV PATH=/opt/raftcache/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    STATE_DIRECTORY=/var/lib/raftcache \
    HEALTHCHECK_URL=http://127.0.0.1:7402/livez
USER 10001:10001
VOLUME /var/lib/raftcache
# The client, peer and admin ports. By default they listen on loopback: set RAFTCACHE_LISTEN__*, and either certificates
# (RAFTCACHE_TLS__*) and RAFTCACHE_AUTH__REQUIRED=true (docs/operating/ports.md) or, in a network of your own,
# RAFTCACHE_TLS__INSECURE=true (compose.yaml).
# Mount the directory of the certificates, not single files: a file that is replaced on the host stays old in a container.
# With `serve --processes auto` each node has further ports (docs/operating/cores.md).
EXPOSE 7400 7401 7402
STOPSIGNAL SIGTERM
# Liveness only: a restart does not help a node without quorum. With tls.admin_cert, let HEALTHCHECK_URL begin with
# https. The check sends no secret, so it need not verify the certificate.
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 \
    CMD ["python", "-c", "import os, ssl, urllib.request as u; u.urlopen(os.environ['HEALTHCHECK_URL'], timeout=2, context=ssl._create_unverified_context())"]
ENTRYPOINT ["raftcache"]
CMD ["serve"]
