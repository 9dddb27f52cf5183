# The program in a container: docker build -t collective -f deploy/Dockerfile .
FROM python:3.15-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends \
      gcc libc6-dev libfuse3-dev pkg-config
RUN python3 -m venv /opt/collective
COPY requirements.lock /source/
RUN /opt/collective/bin/pip install --no-cache-dir --require-hashes -r /source/requirements.lock
COPY . /source
RUN /opt/collective/bin/pip install --no-cache-dir --no-deps /source

FROM python:3.15-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates fuse3 \
      && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/collective /opt/collective
ENV PATH=/opt/collective/bin:/usr/sbin:/usr/bin:/sbin:/bin COLLECTIVE_HOME=/configs STORAGE_PATH=/storage COLLECTIVE_CONTAINER=1
VOLUME ["/configs", "/storage"]
EXPOSE 8001 8002 8003 9090
ENTRYPOINT ["collective"]
CMD ["coordinator", "--federation", "--http", "0.0.0.0:9090"]
