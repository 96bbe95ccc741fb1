# A three-node cluster on one machine, for development:
#
#   docker compose -f deploy/docker-compose.yml up --build --wait
#
# A node that listens on 0.0.0.0 requires TLS and users unless RAFTSQL_INSECURE is set. That is
# acceptable here, because the ports below are published only on the host's loopback address.
name: raftsql

x-node: &node
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: on-failure
  # A leader keeps serving for up to ten minutes, until another node can take over.
  stop_grace_period: 630s

x-settings: &settings
  RAFTSQL_JOIN: n1:4001,n2:4001,n3:4001
  RAFTSQL_BOOTSTRAP_EXPECT: "3"
  RAFTSQL_INSECURE: "true"

services:
  n1:
    <<: *node
    environment:
      <<: *settings
      RAFTSQL_ADVERTISE: n1:4001
    ports: ["127.0.0.1:4001:4001", "127.0.0.1:4091:4090"]
    volumes: ["n1:/var/lib/raftsql", "secret:/var/lib/raftsql/.raftsql"]
  n2:
    <<: *node
    environment:
      <<: *settings
      RAFTSQL_ADVERTISE: n2:4001
    ports: ["127.0.0.1:4002:4001", "127.0.0.1:4092:4090"]
    volumes: ["n2:/var/lib/raftsql", "secret:/var/lib/raftsql/.raftsql"]
  n3:
    <<: *node
    environment:
      <<: *settings
      RAFTSQL_ADVERTISE: n3:4001
    ports: ["127.0.0.1:4003:4001", "127.0.0.1:4093:4090"]
    volumes: ["n3:/var/lib/raftsql", "secret:/var/lib/raftsql/.raftsql"]

volumes:
  n1: {}
  n2: {}
  n3: {}
  # The cluster secret, with which nodes authenticate each other. The first node creates it.
  secret: {}
