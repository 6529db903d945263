#!/bin/sh
# Creates the ledger/ directory that compose.yaml mounts: three nodes, and the other services' secrets.
set -eu
cd "$(dirname "$0")"

secret() { od -An -N 16 -t x1 /dev/urandom | tr -d ' \n'; }

bitnexus cluster new ledger --nodes node1,node2,node3 --tls-san localhost,127.0.0.1 \
    --postgres file:/run/secrets/postgres.dsn
umask 077
secret > ledger/postgres.password
echo "host=postgres user=ledger dbname=ledger password=$(cat ledger/postgres.password)" > ledger/postgres.dsn
secret > ledger/grafana.password
bitnexus token new prometheus --may read --file ledger/access.toml --json |
    sed 's/.*"token": *"\([^"]*\)".*/\1/' > ledger/prometheus.token
for node in node1 node2 node3; do
    cp ledger/access.toml "ledger/$node/access.toml"
done
# Other containers' users must read these files. On the host, ledger/ is accessible only to its owner.
chmod 644 ledger/grafana.password ledger/prometheus.token
