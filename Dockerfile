# The Millrace container image. See docs/guides/docker.md.
#
#   docker build --tag millrace --build-arg MILLRACE_COMMIT="$(git rev-parse --short=12 HEAD)" .

FROM rust:1.100-trixie AS base

FROM base AS build
COPY --from=python:3.15-slim-trixie /usr/local /usr/local
WORKDIR /src
COPY . .
ARG MILLRACE_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    scripts/package --format tar --output /out
RUN mkdir /out/prefix && tar -xzf /out/millrace-*.tar.gz -C /out/prefix --strip-components=1

# The contents of the tarball. `scripts/release image` replaces this stage with the tarball of the release.
FROM scratch AS package
COPY --from=build /out/prefix /

FROM debian:trixie-slim
LABEL org.opencontainers.image.title="Millrace" org.opencontainers.image.licenses="MIT OR Apache-2.0"
# Certificate authorities, for connections to object storage.
COPY --from=base /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=package /bin /usr/local/bin
COPY --from=package /share/doc /usr/local/share/doc
# A new named volume inherits the owner of this directory.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /var/lib/millrace millrace \
    && install -d -o millrace -g millrace -m 700 /var/lib/millrace
# Kubernetes can verify only a numeric user against runAsNonRoot.
USER 10001:10001
# The data is in a subdirectory, because the root of a volume may belong to root or contain lost+found.
ENV MILLRACE_DATA=/var/lib/millrace/data MILLRACE_LISTEN=:8080
# With a read-only root file system, commands such as `millrace debug bundle` can write only here.
WORKDIR /var/lib/millrace
VOLUME /var/lib/millrace
EXPOSE 8080 9092 7070
HEALTHCHECK --interval=5s --timeout=6s --start-period=10m CMD ["millrace", "health"]
# The server handles its signals and starts no other process, so it can be PID 1.
ENTRYPOINT ["millrace"]
CMD ["serve"]
