# An image of Coterie for users: built from source; it has no shell and runs as an ordinary user.
#   docker build -f docker/Dockerfile -t coterie .
FROM rust:1-slim-bookworm AS build
WORKDIR /src
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
COPY . .
RUN cargo build --profile dist --locked --bin coterie && mkdir /data /join

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /src/target/dist/coterie /usr/local/bin/coterie
# New volumes take over the owner of the directory that they cover.
COPY --from=build --chown=65532:65532 /data /data
COPY --from=build --chown=65532:65532 /join /join
VOLUME /data
EXPOSE 7400/tcp 7401/tcp 7401/udp
ENV COTERIE_DATA_DIR=/data
# The command acts as the node: it shows the certificate in COTERIE_DATA_DIR, or COTERIE_TLS_CERT.
# Set COTERIE_NODE if the node does not listen at 127.0.0.1:7400.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["/usr/local/bin/coterie", "status"]
ENTRYPOINT ["/usr/local/bin/coterie"]
CMD ["serve"]
