# The images of a Starling node: plain, with Python, and with uv; see docs/guides/operate/containers-and-systemd.md.
# Build them from the root of the repository:
#   docker build --file deploy/Dockerfile --tag starling:0.1.0 .
#   docker build --file deploy/Dockerfile --tag starling:0.1.0-python --target python .
#   docker build --file deploy/Dockerfile --tag starling:0.1.0-uv --target uv .
#   docker run --publish 8000-8002:8000-8002 --volume starling-data:/data starling:0.1.0
FROM rust:1.100-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends python3 python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
RUN deploy/fetch-onnxruntime.sh /onnxruntime \
    && cp /onnxruntime/*/libonnxruntime.so /usr/lib/libonnxruntime.so
RUN OPENSSL_NO_VENDOR=0 cargo build --profile dist --locked --package starling-node

FROM debian:bookworm-slim AS base
# The Compose file's health check and the Helm chart's token Job need curl and openssl.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl libstdc++6 locales openssl tini \
    # The string operators of ONNX Runtime need this locale.
    && localedef --inputfile en_US --charmap UTF-8 en_US.UTF-8 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 10001 --no-create-home starling \
    && install --directory --owner starling --group starling /data
# Starling looks for ONNX Runtime next to its binary, among other places.
COPY --from=build /src/target/dist/starling /opt/starling/starling
COPY --from=build /usr/lib/libonnxruntime.so /opt/starling/libonnxruntime.so
RUN ln -s /opt/starling/starling /usr/local/bin/starling
ENV ORT_DYLIB_PATH=/opt/starling/libonnxruntime.so
# Connections to published ports can arrive on the container's loopback interface, so loopback callers
# are not trusted.
ENV STARLING_TRUST_LOOPBACK=false
# A variable instead of a flag, so that commands in `docker exec` find the secret too.
ENV STARLING_DATA_DIR=/data
USER starling
VOLUME /data
# REST, gRPC, metrics and health checks, and traffic between nodes.
EXPOSE 8000 8001 8002 8003
# tini reaps orphans, such as the workers of a deleted Python model, and with -s also when it is not process 1.
# Do not add -g: a stopping node needs the processes of its Python models, so only the node may get SIGTERM.
ENTRYPOINT ["/usr/bin/tini", "-s", "--", "starling"]
# The node requires TLS and tokens. Without STARLING_SECRET_FILE, it generates its secret in /data.
CMD ["serve", "--host", "0.0.0.0"]

# Adds Python and numpy. For the packages of your models, build an image from this one with `pip install`.
FROM base AS python
USER root
# LightGBM and other libraries need libgomp.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libgomp1 python3 python3-venv \
    && rm -rf /var/lib/apt/lists/* \
    && python3 -m venv /opt/python \
    && /opt/python/bin/pip install --no-cache-dir numpy==2.4.6
ENV PATH=/opt/python/bin:$PATH \
    STARLING_PYTHON=/opt/python/bin/python
USER starling

# Installs the packages that each model's files describe. This is a separate image, because a node that finds uv on
# its PATH uses it instead of pip.
FROM python AS uv
USER root
RUN pip install --no-cache-dir uv==0.13.8
ENV STARLING_PYTHON_PACKAGES=install
USER starling

# The last stage is built if no --target is given.
FROM base
