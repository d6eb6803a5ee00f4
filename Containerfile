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
        ca-certificates python3-venv
WORKDIR /source
COPY pyproject.toml ./
COPY deploy/requirements.lock deploy/
COPY scripts/package.py scripts/wheels.py scripts/
COPY agent agent
COPY common common
# Only this step downloads Python packages, and it checks them against the hashes of the lock.
RUN python3 scripts/package.py image /image

FROM runtime
COPY --from=build /image/usr /usr
# The files of an image never change, so Python need not compare the bytecode with them.
RUN python3 -m compileall -q --invalidation-mode unchecked-hash /usr/lib/wgmap-agent/modules \
    && mkdir --mode=0700 /var/lib/wgmap-agent
VOLUME /var/lib/wgmap-agent
EXPOSE 51820/udp
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["wgmap-agent", "status", "--check"]
# wireguard-go is detached from the agent, so process 1 must reap it. tini also passes on a SIGTERM
# that comes during the join, which the kernel would not deliver to a process 1 without a handler.
ENTRYPOINT ["tini", "--", "wgmap-agent"]
CMD ["run", "--invitation", "/run/secrets/wgmap-invitation"]
