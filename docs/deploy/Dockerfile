# Image for running a node or any other `bitnexus` command. Build it in the repository root:
#   docker build --tag bitnexus-ledger --file docs/deploy/Dockerfile .
FROM python:3.15-trixie AS build
WORKDIR /source
COPY . .
RUN python -m venv /opt/bitnexus \
    && /opt/bitnexus/bin/pip install --no-cache-dir --require-hashes --requirement requirements.lock \
    && /opt/bitnexus/bin/pip install --no-cache-dir --no-deps .

FROM python:3.15-slim-trixie
COPY --from=build /opt/bitnexus /opt/bitnexus
ENV PATH=/opt/bitnexus/bin:$PATH
USER 10001:10001
EXPOSE 7001 8001
ENTRYPOINT ["bitnexus"]
