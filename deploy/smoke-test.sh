#!/bin/bash
# Builds the image, and tests it from outside the container network.
#
# Requires Docker with the Compose plugin, curl, and the raftsql command with the `all` extra.
# Uses ports 4001 to 4004 and 4091 to 4093 on 127.0.0.1, and removes its containers and volumes.
set -euo pipefail

name=raftsql-smoke-test
deploy=$(cd "$(dirname "$0")" && pwd)
scratch=$(mktemp -d)
cd "$scratch"

compose() { docker compose --project-name "$name" --file "$deploy/docker-compose.yml" "$@"; }

clean_up() {
    if [ $? -ne 0 ]; then
        compose logs --tail 50 || true
        docker logs --tail 50 "$name" || true
    fi
    docker rm --force "$name" >/dev/null 2>&1 || true
    compose down --volumes --rmi local || true
    docker volume rm --force "$name" >/dev/null || true
    rm -rf "$scratch"
}
trap clean_up EXIT

# Usage: retry COMMAND...
retry() {
    for _ in {1..60}; do
        "$@" && return
        sleep 1
    done
    echo "timed out: $*" >&2
    return 1
}

# Usage: expect_rows COUNT
expect_rows() {
    local rows
    rows=$(raftsql --format csv -c 'SELECT count(*) FROM item' | tail -n 1 | tr -d '\r')
    [ "$rows" = "$1" ] || { echo "expected $1 rows, found $rows" >&2; return 1; }
}

query_back_up_and_restore() {
    raftsql -c 'DROP TABLE IF EXISTS item; CREATE TABLE item(id); INSERT INTO item VALUES (1), (2)'
    rm -f backup.db
    raftsql backup backup.db
    raftsql -c 'DELETE FROM item'
    expect_rows 0
    raftsql restore backup.db --yes
    expect_rows 2
    raftsql verify --file backup.db
}

has_three_voters() { [ "$(raftsql members | grep -cE 'leader|follower')" = 3 ]; }

is_healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$name")" = healthy ]; }

echo '== Three nodes with Compose'
compose up --build --wait --wait-timeout 120
export RAFTSQL_URL=raftsql://127.0.0.1:4001/
retry has_three_voters
for node in 1 2 3; do
    echo "== Only the published port of n$node"
    export RAFTSQL_URL=raftsql://127.0.0.1:400$node/
    curl --fail --silent --show-error "http://127.0.0.1:409$node/readyz"
    query_back_up_and_restore
done

echo '== The data survives new containers'
compose down
compose up --wait --wait-timeout 120
expect_rows 2
compose stop

echo '== One node with TLS, a user and the console'
image=$name-n1
docker run --rm --volume "$name:/var/lib/raftsql" "$image" cert create-ca
docker run --rm --volume "$name:/var/lib/raftsql" "$image" cert create-node localhost
docker run --detach --name "$name" --volume "$name:/var/lib/raftsql" --publish 127.0.0.1:4004:4001 \
    --read-only --tmpfs /tmp --cap-drop ALL "$image" serve --advertise localhost:4001 \
    --http 0.0.0.0:4080 --console --tls-ca certs/ca.crt \
    --tls-cert certs/localhost/node.crt --tls-key certs/localhost/node.key
retry is_healthy
echo smoke-test-password | docker exec --interactive "$name" \
    raftsql user add root --role admin --url 'raftsql://localhost:4001/?sslrootcert=certs/ca.crt'
docker cp "$name:/var/lib/raftsql/certs/ca.crt" ca.crt
export RAFTSQL_URL='raftsql://root:smoke-test-password@localhost:4004/?sslrootcert=ca.crt'
query_back_up_and_restore

echo '== SIGTERM stops the node cleanly'
docker stop "$name"
[ "$(docker inspect --format '{{.State.ExitCode}}' "$name")" = 0 ]
echo 'smoke test passed'
