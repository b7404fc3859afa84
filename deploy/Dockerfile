# A container image on Debian, that runs as a non-root user
#
# In a clone: docker build -t quorumlog -f deploy/Dockerfile .

FROM python:3.14-slim-trixie AS build
RUN apt-get update \
    && apt-get install -qy --no-install-recommends gcc libc6-dev libnghttp2-dev
COPY . /source
RUN python -m venv /opt/quorumlog \
    && /opt/quorumlog/bin/pip install --no-cache-dir -c /source/constraints.txt /source

FROM python:3.14-slim-trixie
RUN apt-get update \
    && apt-get install -qy --no-install-recommends libnghttp2-14 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 999 --home-dir /var/lib/quorumlog --create-home quorumlog
COPY --from=build /opt/quorumlog /opt/quorumlog
ENV PATH=/opt/quorumlog/bin:$PATH \
    QUORUMLOG_DATA_DIR=/var/lib/quorumlog/data
USER quorumlog
WORKDIR /var/lib/quorumlog
VOLUME /var/lib/quorumlog
EXPOSE 2379 2380 36789
ENTRYPOINT ["quorumlog"]
CMD ["serve"]
