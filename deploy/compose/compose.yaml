# Three Millrace nodes with MinIO for tiered storage, on one machine. For evaluation; see docs/guides/docker.md.
#
#   for name in ROOT_TOKEN JOIN_SECRET MINIO_PASSWORD; do echo "$name=$(openssl rand -hex 32)"; done > .env
#   docker compose up --build --wait
name: millrace

x-node: &node
  build: ../..
  restart: unless-stopped
  # A graceful shutdown takes 20 s if clients do not disconnect. Docker's default is 10 s.
  stop_grace_period: 60s
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [join-secret]
  depends_on:
    minio: {condition: service_healthy}

x-environment: &environment
  # No TLS, because the ports are published only on the loopback address.
  MILLRACE_INSECURE: "true"
  MILLRACE_AUTH: required
  MILLRACE_ROOT_TOKEN: ${ROOT_TOKEN:?create the file .env as the top of compose.yaml shows}
  # Kafka clients in other containers use this listener. Those on the host use each node's listener `host`.
  MILLRACE_KAFKA_LISTEN: ":9092"
  # For the image's health check, and for Prometheus in another container.
  MILLRACE_MONITORING_LISTEN: ":8090"
  MILLRACE_PEER_LISTEN: ":7070"
  MILLRACE_JOIN: node-1:7070,node-2:7070,node-3:7070
  MILLRACE_JOIN_SECRET_FILE: /run/secrets/join-secret
  # The nodes share one machine, so each one has its own limits.
  MILLRACE_WORKERS: "1"
  MILLRACE_MEMORY_BYTES_MAX: 2GiB
  MILLRACE_LOG_BYTES_MAX: 1GiB
  MILLRACE_SEGMENT_BYTES: 32MiB
  MILLRACE_TIER: s3://millrace/tier
  MILLRACE_TIER_FLUSH: 10s
  AWS_ENDPOINT: http://minio:9000
  AWS_ALLOW_HTTP: "true"
  AWS_REGION: us-east-1
  # A debug bundle removes this value wherever it occurs, so it must not be an ordinary word.
  AWS_ACCESS_KEY_ID: compose-tier-user
  AWS_SECRET_ACCESS_KEY: ${MINIO_PASSWORD:?create the file .env as the top of compose.yaml shows}

services:
  node-1:
    <<: *node
    environment:
      <<: *environment
      # For gRPC clients on the host. Those in other containers stay with their endpoint, which forwards requests.
      MILLRACE_ADVERTISE: 127.0.0.1:8080
      MILLRACE_PEER_ADVERTISE: node-1:7070
      MILLRACE_ZONE: zone-1
      MILLRACE_KAFKA_ADVERTISE: node-1:9092
      MILLRACE_KAFKA_LISTENERS: name=host,listen=:9094,advertise=127.0.0.1:9092
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:9092:9094"]
    volumes: ["node-1:/var/lib/millrace"]

  node-2:
    <<: *node
    environment:
      <<: *environment
      MILLRACE_ADVERTISE: 127.0.0.1:8081
      MILLRACE_PEER_ADVERTISE: node-2:7070
      MILLRACE_ZONE: zone-2
      MILLRACE_KAFKA_ADVERTISE: node-2:9092
      MILLRACE_KAFKA_LISTENERS: name=host,listen=:9094,advertise=127.0.0.1:9093
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:9093:9094"]
    volumes: ["node-2:/var/lib/millrace"]

  node-3:
    <<: *node
    environment:
      <<: *environment
      MILLRACE_ADVERTISE: 127.0.0.1:8082
      MILLRACE_PEER_ADVERTISE: node-3:7070
      MILLRACE_ZONE: zone-3
      MILLRACE_KAFKA_ADVERTISE: node-3:9092
      MILLRACE_KAFKA_LISTENERS: name=host,listen=:9094,advertise=127.0.0.1:9094
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:9094:9094"]
    volumes: ["node-3:/var/lib/millrace"]

  minio:
    image: ${MINIO_IMAGE:-quay.io/minio/minio:RELEASE.2025-01-20T14-49-07Z}
    restart: unless-stopped
    # MinIO treats each directory of a single drive as a bucket.
    entrypoint: [sh, -c, "mkdir -p /data/millrace && exec minio server /data"]
    environment:
      MINIO_ROOT_USER: compose-tier-user
      MINIO_ROOT_PASSWORD: ${MINIO_PASSWORD}
      MINIO_UPDATE: "off"
    healthcheck:
      test: [CMD, mc, ready, local]
      interval: 2s
      retries: 30
    volumes: ["minio:/data"]

secrets:
  join-secret:
    environment: JOIN_SECRET

volumes:
  node-1:
  node-2:
  node-3:
  minio:
