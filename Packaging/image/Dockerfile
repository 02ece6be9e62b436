# An image with the program and nothing else, from the archive that Packaging/build.sh makes:
#   docker build -t hypha -f Packaging/image/Dockerfile .build/packages
# docs/guides/containers.md shows how to run it.
FROM debian:12-slim AS unpacked
ADD hypha-*-linux-*.tar.xz /
RUN set -- /hypha-* && [ "$#" = 1 ] || { echo "the folder must have one archive, but has $*; delete the others" >&2; exit 1; }
RUN mv /hypha-* /hypha && mkdir /data

# glibc, libstdc++, OpenSSL and time zones; no shell.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=unpacked /hypha/hypha /usr/bin/hypha
COPY --from=unpacked --chown=65532:65532 /data /data
USER 65532:65532
VOLUME /data
# The limits are for a container with 4 GiB of memory.
ENV HYPHA_DATA=/data HYPHA_CLUSTER_SIZE=3 HYPHA_LOG_BYTES=256MiB HYPHA_DOCUMENTS_BYTES=256MiB
EXPOSE 5443 7946 7946/udp
ENTRYPOINT ["/usr/bin/hypha"]
# --lan requires the cluster key from peers. Without HYPHA_KEY, HYPHA_KEY_FILE and HYPHA_JOIN, the node generates one.
# Clients use TLS at port 5443. Port 5000 is for probes and commands inside the container.
CMD ["serve", "--lan", "--http", "127.0.0.1:5000,0.0.0.0:5443"]
