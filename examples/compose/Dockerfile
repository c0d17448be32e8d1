# An application with its sidecar. Any image with glibc 2.34 or later will do.
FROM docker.io/library/python:3-slim
COPY --from=outrigger /usr/bin/outrigger /usr/bin/
COPY app.py /
# A new volume gets the owner of the directory where it is first mounted. The last two are for the service `mesh`.
COPY --from=outrigger --chown=1337:1337 /var/lib/outrigger /var/lib/outrigger
COPY --from=outrigger --chown=1337:1337 /var/lib/outrigger /members/shop
COPY --from=outrigger --chown=1337:1337 /var/lib/outrigger /members/web
USER 1337:1337
HEALTHCHECK --interval=5s --start-period=60s CMD ["outrigger", "status", "--fail", "-q"]
ENTRYPOINT ["outrigger", "run", "--"]
