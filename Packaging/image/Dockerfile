# An image with the program and nothing else, from the archive that Packaging/build.sh makes beside it:
#   docker build -t hypha -f Packaging/image/Dockerfile .build/packages
# A single container waits until you found its cluster, once for each new volume:
#   docker run -d --name hypha -p 127.0.0.1:5000:5000 -v hypha:/data -e HYPHA_INSECURE=true hypha
#   docker exec hypha hypha init
FROM debian:12-slim AS unpacked
ADD hypha-*-linux-*.tar.xz /
RUN mv /hypha-* /hypha && mkdir /data

# glibc, libstdc++ and OpenSSL; no shell. The user is 65532.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=unpacked /hypha/hypha /usr/bin/hypha
COPY --from=unpacked --chown=65532:65532 /data /data
VOLUME /data
EXPOSE 5000 7946 7946/udp
ENTRYPOINT ["/usr/bin/hypha"]
CMD ["serve", "--http", "0.0.0.0:5000", "--gossip", "0.0.0.0:7946", "--data", "/data"]
