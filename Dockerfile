# A kvstore node and kvctl. The final stage contains Python and the installed packages, but no build tools.
#   docker build -t kvstore .
#   docker run --rm -p 127.0.0.1:7001:7001 kvstore serve --name n1 --listen 0.0.0.0:7001 --advertise localhost:7001 --insecure
# To use another base image with Python 3.15 or newer: --build-arg PYTHON_IMAGE=...
ARG PYTHON_IMAGE=python:3.15-slim

# The locked dependencies, with the etcd and s3 extras (make lock). A change to the code does not rebuild this layer.
FROM ${PYTHON_IMAGE} AS dependencies
WORKDIR /build
RUN python3 -m venv --without-pip /opt/kvstore
COPY deploy/docker/requirements.lock .
RUN pip --python /opt/kvstore/bin/python install --no-cache-dir --only-binary :all: -r requirements.lock

# Install kvstore under a separate prefix, so that it becomes a small layer of its own.
FROM dependencies AS package
COPY pyproject.toml README.md LICENSE* ./
COPY deploy deploy
COPY raft raft
COPY kvstore kvstore
RUN pip --python /opt/kvstore/bin/python install --no-cache-dir --no-deps --prefix /package .

FROM ${PYTHON_IMAGE}
# The base image has no bytecode, and a container cannot cache any. Each node and kvctl would compile 140 modules.
RUN python3 -m compileall -q -x '/(site-packages|tests?|idlelib)/' \
    "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
RUN groupadd --gid 10001 kvstore \
 && useradd --uid 10001 --gid kvstore --no-create-home --home-dir /var/lib/kvstore --shell /usr/sbin/nologin kvstore \
 && install -d -o kvstore -g kvstore -m 0750 /var/lib/kvstore \
 && install -d -m 1777 /var/lib/kvstore-first-start
COPY --from=dependencies /opt/kvstore /opt/kvstore
COPY --from=package /package /opt/kvstore
COPY deploy/docker/ready.py /opt/kvstore/bin/kvstore-ready
ENV PATH=/opt/kvstore/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    KVSTORE_DATA=/var/lib/kvstore \
    KVSTORE_FIRST_START_FILE=/var/lib/kvstore-first-start/started
USER 10001:10001
VOLUME /var/lib/kvstore
# Remembers that the node has had data. As a volume open to all, it also works with --read-only and any --user.
VOLUME /var/lib/kvstore-first-start
EXPOSE 7001/tcp 7001/udp
# On SIGTERM a node transfers its leaderships and finishes requests in flight. Allow 30 s before SIGKILL.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=4s --start-period=60s --retries=3 CMD ["python3", "-IS", "/opt/kvstore/bin/kvstore-ready"]
ENTRYPOINT ["/opt/kvstore/bin/kvstore"]
CMD ["serve"]
