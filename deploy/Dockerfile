# docker build -f deploy/Dockerfile -t raftsql .
FROM python:3.12-slim AS build
WORKDIR /source
COPY . .
RUN python -m venv /opt/raftsql && /opt/raftsql/bin/pip install --no-cache-dir ".[all,objectstore]"

FROM python:3.12-slim
# The cluster secret is stored in .raftsql. Mount a shared volume there to give it to all nodes.
RUN useradd --system --uid 4001 --home-dir /var/lib/raftsql --create-home raftsql \
    && install -d -o raftsql -m 700 /var/lib/raftsql/.raftsql
COPY --from=build /opt/raftsql /opt/raftsql
ENV PATH=/opt/raftsql/bin:$PATH \
    RAFTSQL_DATA_DIR=/var/lib/raftsql/data \
    RAFTSQL_LISTEN=0.0.0.0:4001 \
    RAFTSQL_HTTP=0.0.0.0:4080 \
    RAFTSQL_LOG_FORMAT=json
USER raftsql
VOLUME /var/lib/raftsql
EXPOSE 4001 4080
# On SIGTERM, the node transfers leadership and exits within ten seconds.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s \
    CMD ["python", "-c", "import urllib.request as u; u.urlopen('http://127.0.0.1:4080/livez', timeout=2)"]
ENTRYPOINT ["raftsql"]
CMD ["serve"]
