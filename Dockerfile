# One image for every host of docker-compose.yml. BASE is any Debian 12 or 13.
ARG BASE=debian:12-slim

FROM ${BASE} AS build
RUN apt-get update && apt-get install -y --no-install-recommends \
    ca-certificates clang gcc libbpf-dev libc6-dev libnetfilter-queue-dev libnfnetlink-dev python3-dev python3-venv
WORKDIR /src
COPY requirements requirements
RUN python3 -m venv /opt/hafw && /opt/hafw/bin/pip install --require-hashes -r requirements/run.txt -r requirements/classifier.txt -r requirements/aws.txt \
    && python3 -m venv /opt/build && /opt/build/bin/pip install --require-hashes -r requirements/dev.txt
COPY . .
# The build context has no git history. Without this argument the version is a hash of the sources.
ARG HAFW_VERSION=
RUN /opt/build/bin/pip wheel --no-deps --no-build-isolation --wheel-dir /wheels . \
    && /opt/hafw/bin/pip install --no-deps /wheels/*.whl && /opt/hafw/bin/pip uninstall -y pip

FROM ${BASE}
RUN apt-get update && apt-get install -y --no-install-recommends \
    ca-certificates conntrack ethtool iproute2 iputils-ping libbpf1 libnetfilter-queue1 netbase nftables procps python3 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/hafw /opt/hafw
ENV PATH=/opt/hafw/bin:$PATH PYTHONUNBUFFERED=1
ENTRYPOINT ["python3", "-m", "hafw.lab.container"]
