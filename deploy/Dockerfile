# Build bin/trivet first; "make image" does. The build needs no network or BuildKit.
FROM scratch
COPY bin/trivet /trivet
# A new named volume inherits the owner of its mount point in the image.
COPY --chown=10001:10001 deploy/rootfs/ /
USER 10001:10001
ENTRYPOINT ["/trivet"]
