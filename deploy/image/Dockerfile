# The agent in an image, amd64 or arm64. From the root of the repository:
#
#   docker build -f deploy/image/Dockerfile -t registry.example.org/darter-agent:0.5.0 --build-arg DARTER_COMMIT="$(git rev-parse HEAD)" .
#
# The base is an argument, for places that keep copies of their own. Any Debian with rustup, binutils and certificate authorities will do.
ARG BUILD_BASE=docker.io/library/rust:1-bookworm
# What `darter version` and the image's labels name. The build does not see .git.
ARG DARTER_COMMIT=unknown

FROM ${BUILD_BASE} AS build
# A C compiler for a program that needs no C library where it runs.
RUN command -v musl-gcc || (apt-get update && apt-get install --yes --no-install-recommends musl-tools)
WORKDIR /src
COPY . .
ARG DARTER_COMMIT
RUN target="$(uname -m)-unknown-linux-musl" \
    && rustup target add "$target" \
    && cargo build --profile shipped --locked --package darter-agent --bin darter --target "$target" \
    && mkdir -p /image/usr/bin \
    && strip -o /image/usr/bin/darter "target/$target/shipped/darter"
# What the agent needs besides: the system's certificate authorities, and places for its cache and for `darter demo`.
RUN cp --dereference --parents /etc/ssl/certs/ca-certificates.crt /image \
    && install -d -m 1777 /image/tmp \
    && install -d -o 65532 -g 65532 -m 0700 /image/var/lib/darter

FROM scratch
COPY --from=build /image /
ARG DARTER_COMMIT
LABEL org.opencontainers.image.title=darter \
    org.opencontainers.image.version=0.5.0 \
    org.opencontainers.image.revision=$DARTER_COMMIT
ENV PATH=/usr/bin
# Number and not name, so that the kubelet can see that it is not root.
USER 65532:65532
# Proxy; pieces and tracker calls; gossip; admin.
EXPOSE 65001/tcp 15001/udp 15001/tcp 8002/udp 8002/tcp 15003/tcp
ENTRYPOINT ["/usr/bin/darter"]
CMD ["version"]
