# Builds Coterie from source into an image that has no shell and runs as a non-root user.
#   docker build -f docker/Dockerfile --build-arg COTERIE_COMMIT=$(git rev-parse HEAD) -t coterie .
ARG BASE_IMAGE=gcr.io/distroless/cc-debian12:nonroot

# `cargo xtask dist` replaces this stage, up to the next empty line, with the packaged files.
FROM rust:1-slim-bookworm AS build
WORKDIR /src
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
COPY . .
# Shown by `coterie --version`.
ARG COTERIE_COMMIT
RUN cargo build --profile dist --locked --package coterie-server --bin coterie \
    && mkdir -p /data /out/doc/coterie && cp target/dist/coterie /out/ \
    && cp LICENSE /out/doc/coterie/ && cp src/redis-engine/lua/LICENSE /out/doc/coterie/LICENSE.lua

FROM $BASE_IMAGE
COPY --from=build /out/coterie /usr/local/bin/coterie
COPY --from=build /out/doc /usr/share/doc
# A new volume inherits the owner of the directory that it is mounted on.
COPY --from=build --chown=65532:65532 /data /data
VOLUME /data
EXPOSE 7400/tcp 7401/tcp 7401/udp
ENV COTERIE_DATA_DIR=/data
# Published ports do not reach loopback. On this address, a node is secure unless --insecure is set.
ENV COTERIE_LISTEN=0.0.0.0:7400
# The health check authenticates with the node's certificate, from COTERIE_TLS_CERT or
# COTERIE_DATA_DIR. Set COTERIE_NODE if the node does not listen on 127.0.0.1:7400.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["/usr/local/bin/coterie", "status"]
ENTRYPOINT ["/usr/local/bin/coterie"]
CMD ["serve"]
