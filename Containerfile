# A Linux shell with all that `make bench` and `make test` need, for x86-64 and ARM.
FROM docker.io/library/rust:1.95.0-slim-bookworm
RUN apt-get update \
    && apt-get install --yes --no-install-recommends \
        git haproxy libnginx-mod-stream make nginx python3-venv \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /ztransport
COPY . .
CMD ["bash"]
