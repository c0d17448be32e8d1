# The image of the sidecar, which can also write the rules that redirect connections: docker build -t outrigger .
# Both base images are arguments, for closed networks. build/packages/package.py replaces the stage `build` with a built binary.
ARG BUILD_IMAGE=docker.io/library/rust:1.100-slim-bookworm
ARG RUNTIME_IMAGE=docker.io/library/debian:bookworm-slim

FROM ${BUILD_IMAGE} AS build
# For a build without network: CARGO_FLAGS="--locked --offline", with vendored sources in the build image.
ARG CARGO_FLAGS=--locked
# `release` compiles once instead of twice, and needs no tools but make; the sidecar then needs more CPU.
ARG PROFILE=pgo
# jemalloc needs make, which slim images do not have. The rest is for build/pgo/pgo.sh.
RUN tools=make \
    && if [ "$PROFILE" = pgo ]; then tools="make python3 nghttp2-client" && rustup component add llvm-tools; fi \
    && (dpkg --status $tools >/dev/null 2>&1 \
    || (apt-get update && apt-get install --yes --no-install-recommends $tools && rm -rf /var/lib/apt/lists/*))
WORKDIR /build
COPY . .
ENV CARGO_TARGET_DIR=/build/target
RUN if [ "$PROFILE" = pgo ]; then build/pgo/pgo.sh; \
    else cargo build --profile "$PROFILE" ${CARGO_FLAGS} --package outrigger --features kubernetes; fi \
    && install -D -m 0755 "target/$PROFILE/outrigger" /out/bin/outrigger

FROM ${RUNTIME_IMAGE}
# A new volume at /var/lib/outrigger gets the owner of this directory. No program may gain privileges.
RUN (dpkg --status ca-certificates iproute2 iptables libcap2-bin nftables >/dev/null 2>&1 \
    || (apt-get update && apt-get install --yes --no-install-recommends ca-certificates iproute2 iptables libcap2-bin nftables)) \
    && apt-get clean && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 1337 --user-group --no-create-home --home-dir /var/lib/outrigger --shell /usr/sbin/nologin outrigger \
    && install -d -m 0700 -o outrigger -g outrigger /var/lib/outrigger \
    && find /usr -type f -perm /6000 -exec chmod ug-s {} +
# A runtime gives no effective capability to a user other than root, except through the capabilities of a file. The chart starts
# the sidecar through this copy for `sidecar.preserveSource`. Only group 1338 may run it, and only if the container has NET_RAW.
RUN install -D -m 0750 -g 1338 /usr/bin/setpriv /usr/lib/outrigger/setpriv && setcap cap_net_raw=ep /usr/lib/outrigger/setpriv
COPY --from=build /out/ /usr/
# A number, because Kubernetes' runAsNonRoot cannot verify names. Interception rules exclude the traffic of this user.
USER 1337:1337
WORKDIR /
# Gossip, the store, callers, joining, metrics and probes. The other ports only listen on loopback.
EXPOSE 7946/udp 7946 7947 15006 15012 15020
STOPSIGNAL SIGTERM
# Asks /readyz, which needs no token.
HEALTHCHECK --interval=5s --timeout=2s --start-period=60s --retries=3 \
    CMD ["/usr/bin/outrigger", "status", "--fail", "-q"]
ENTRYPOINT ["/usr/bin/outrigger"]
CMD ["run"]
