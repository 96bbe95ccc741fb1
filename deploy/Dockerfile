# Build from the top of the repository. docs/operations/containers.md explains how to run the image.
#
#   docker build -f deploy/Dockerfile -t raftsql .
FROM python:3.15-slim AS build
WORKDIR /source
COPY . .
RUN python -m venv /opt/raftsql \
    && /opt/raftsql/bin/pip install --no-cache-dir -c constraints.txt ".[all,objectstore]"

FROM python:3.15-slim
# The cluster secret is stored in .raftsql. Mount a shared volume there to give it to all nodes.
RUN groupadd --gid 4001 raftsql \
    && useradd --uid 4001 --gid 4001 --home-dir /var/lib/raftsql --shell /usr/sbin/nologin raftsql \
    && install -d -o raftsql -g raftsql -m 750 /var/lib/raftsql \
    && install -d -o raftsql -g raftsql -m 700 /var/lib/raftsql/.raftsql
COPY --from=build /opt/raftsql /opt/raftsql
ENV PATH=/opt/raftsql/bin:$PATH \
    RAFTSQL_DATA_DIR=/var/lib/raftsql/data \
    RAFTSQL_LISTEN=0.0.0.0:4001 \
    RAFTSQL_MONITORING_HTTP=0.0.0.0:4090 \
    RAFTSQL_LOG_FORMAT=json
USER 4001:4001
WORKDIR /var/lib/raftsql
VOLUME /var/lib/raftsql
# The ports for clients, for other nodes if TLS is enabled, and for monitoring.
EXPOSE 4001 5001 4090
# The monitoring port never uses TLS, so this check works with any TLS settings.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s \
    CMD ["python", "-c", "import http.client as h; c = h.HTTPConnection('127.0.0.1', 4090); c.request('GET', '/readyz'); r = c.getresponse(); print(r.read().decode()); raise SystemExit(r.status != 200)"]
ENTRYPOINT ["raftsql"]
CMD ["serve"]
