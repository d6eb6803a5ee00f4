# The agent's image; docs/deploy/containers.md says how to run it. Without `--format docker`, Podman and
# Buildah drop the health check.
#
#   podman build --format docker --tag wgmap-agent .

ARG BASE=docker.io/library/debian:12-slim

FROM ${BASE} AS runtime
# nft looks the names of protocols up in a file of netbase.
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        netbase nftables python3 tini wireguard-go \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/*

FROM runtime AS build
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        ca-certificates gcc libc6-dev python3-dev python3-venv
WORKDIR /source
COPY LICENSE README.md pyproject.toml ./
COPY deploy/requirements.lock deploy/requirements-build.lock deploy/
COPY scripts/wheelhouse.sh scripts/
COPY agent agent
COPY cluster cluster
COPY common common
# Only this step downloads Python packages, and it checks them against the hashes of the locks.
RUN scripts/wheelhouse.sh dist
RUN mkdir wheels \
    && tar --extract --file dist/*.tar --directory wheels \
    && python3 -m venv /opt/wgmap \
    && /opt/wgmap/bin/pip install --no-index --find-links wheels wgmap \
    && /opt/wgmap/bin/pip uninstall --yes pip setuptools

FROM runtime
COPY --from=build /opt/wgmap /opt/wgmap
RUN ln -s /opt/wgmap/bin/wgmap-agent /usr/local/bin/ \
    && mkdir --mode=0700 /var/lib/wgmap-agent
VOLUME /var/lib/wgmap-agent
EXPOSE 51820/udp
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["wgmap-agent", "status", "--check"]
# wireguard-go is detached from the agent, so process 1 must reap it. tini also passes on a SIGTERM
# that comes during the join, which the kernel would not deliver to a process 1 without a handler.
ENTRYPOINT ["tini", "--", "wgmap-agent"]
CMD ["run", "--invitation", "/run/secrets/wgmap-invitation"]
