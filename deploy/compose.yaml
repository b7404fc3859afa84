# Three members and their continuous backup in containers, to try out
#
# In a clone: docker compose -f deploy/compose.yaml up --wait
#
# Clients on this machine reach them at 127.0.0.1:2379, :2389 and :2399, and begin transactions at
# 127.0.0.1:36789, :36799 and :36809. Transactions call services on this machine at host.docker.internal.
#
# The archive is in a volume of its own. To put it on another disk than the members' volumes, set ARCHIVE_DIR to
# a directory there that belongs to the user with the id 999.
#
# Whoever is in the network of these containers can read and write everything: that is what QUORUMLOG_INSECURE
# allows. After `quorumlog auth enable`, transactions need tokens: see `quorumlog manual security`.
# Before that command, give the archiver the login of root: put QUORUMLOG_USER and QUORUMLOG_PASSWORD into
# deploy/.env, and run `up` again.
#
# If all members' volumes are lost, they form a new, empty cluster. To make them wait for a restore, change
# QUORUMLOG_INITIAL_CLUSTER_STATE below to `existing` after the first start, and run `up` again.

name: quorumlog

x-member: &member
  build: # without `image`, so that the services do not all write one tag
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  stop_grace_period: 20s
  extra_hosts: ["host.docker.internal:host-gateway"]
  healthcheck:
    test: # /readyz needs no login
      - CMD
      - python
      - -c
      - |
        import http.client, sys
        member = http.client.HTTPConnection("127.0.0.1:2379")
        member.request("GET", "/readyz")
        sys.exit(member.getresponse().status != 200)
    interval: 10s
    timeout: 10s
    start_period: 60s

x-settings: &settings
  QUORUMLOG_AUTO_JOIN: "true" # a member whose volume was deleted rejoins by itself
  QUORUMLOG_AUTO_COMPACTION_RETENTION: 1h # how far back `history` and `undo` reach
  QUORUMLOG_INSECURE: "true"
  QUORUMLOG_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  QUORUMLOG_LISTEN_PEER_URLS: http://0.0.0.0:2380
  QUORUMLOG_LISTEN_COORDINATOR_URLS: http://0.0.0.0:36789
  QUORUMLOG_PARTICIPANT_ALLOW: host.docker.internal
  QUORUMLOG_INITIAL_CLUSTER: n1=http://n1:2380,n2=http://n2:2380,n3=http://n3:2380
  QUORUMLOG_INITIAL_CLUSTER_STATE: new # see above

services:
  n1:
    <<: *member
    environment:
      <<: *settings
      QUORUMLOG_NAME: n1
      QUORUMLOG_ADVERTISE_CLIENT_URLS: http://n1:2379
      QUORUMLOG_INITIAL_ADVERTISE_PEER_URLS: http://n1:2380
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:36789:36789"]
    volumes: ["n1:/var/lib/quorumlog"]
  n2:
    <<: *member
    environment:
      <<: *settings
      QUORUMLOG_NAME: n2
      QUORUMLOG_ADVERTISE_CLIENT_URLS: http://n2:2379
      QUORUMLOG_INITIAL_ADVERTISE_PEER_URLS: http://n2:2380
    ports: ["127.0.0.1:2389:2379", "127.0.0.1:36799:36789"]
    volumes: ["n2:/var/lib/quorumlog"]
  n3:
    <<: *member
    environment:
      <<: *settings
      QUORUMLOG_NAME: n3
      QUORUMLOG_ADVERTISE_CLIENT_URLS: http://n3:2379
      QUORUMLOG_INITIAL_ADVERTISE_PEER_URLS: http://n3:2380
    ports: ["127.0.0.1:2399:2379", "127.0.0.1:36809:36789"]
    volumes: ["n3:/var/lib/quorumlog"]
  archiver:
    <<: *member
    command: [snapshot, follow, /var/lib/quorumlog/archive]
    environment:
      QUORUMLOG_ENDPOINTS: http://n1:2379,http://n2:2379,http://n3:2379
      QUORUMLOG_USER: ${QUORUMLOG_USER:-}
      QUORUMLOG_PASSWORD: ${QUORUMLOG_PASSWORD:-}
    healthcheck:
      test: ["CMD", "quorumlog", "snapshot", "status", "/var/lib/quorumlog/archive", "--fail-if-silent", "1m"]
      interval: 1m
      timeout: 10m
      start_period: 60s
    volumes: ["${ARCHIVE_DIR:-archive}:/var/lib/quorumlog"]

volumes:
  archive:
  n1:
  n2:
  n3:
