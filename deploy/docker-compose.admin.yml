# Adds the administrator root to docker-compose.yml, so that clients must log in:
#
#   ROOT_PASSWORD=... docker compose -f deploy/docker-compose.yml -f deploy/docker-compose.admin.yml up --wait
x-node: &node
  environment:
    RAFTSQL_ADMIN_PASSWORD_FILE: /run/secrets/admin-password
  secrets: [admin-password]

services:
  n1: *node
  n2: *node
  n3: *node

secrets:
  admin-password:
    environment: ROOT_PASSWORD
