# Build from the repository's root: docker build -f docker/Dockerfile -t raftkv .
FROM python:3.12-slim AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY raftkv ./raftkv
RUN python -m venv /opt/raftkv && /opt/raftkv/bin/pip install --no-cache-dir .

FROM python:3.12-slim
RUN useradd --system --uid 10001 --home-dir /data --shell /usr/sbin/nologin raftkv \
    && install -d -o raftkv -g raftkv /data
COPY --from=build /opt/raftkv /opt/raftkv
ENV PATH=/opt/raftkv/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    RAFTKV_DATA_DIR=/data \
    RAFTKV_PORT=7001
USER raftkv
VOLUME /data
EXPOSE 7001 17001
STOPSIGNAL SIGTERM
# Inside the container the port is RAFTKV_PORT on every address, whatever clients are told.
# Exit code 3 is healthy: this node answers, and the leader may just not be reachable from here.
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s --retries=3 \
    CMD raftkv status --host 127.0.0.1 --port "$RAFTKV_PORT" --json >/dev/null || test $? -eq 3
ENTRYPOINT ["raftkv"]
CMD ["serve"]
