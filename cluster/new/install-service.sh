#!/bin/sh
# Makes the node in this folder a service of its machine: run it as root.
# The folder moves to /var/lib/bitnexus/node and belongs to the user bitnexus from then on.
set -eu

here=$(cd "$(dirname "$0")" && pwd -P)
node=/var/lib/bitnexus/node
unit=/etc/systemd/system/bitnexus.service

fail() {
    echo "error: $1" >&2
    exit 1
}

[ -e "$here/identity.key.unused" ] || [ -d "$here/chain" ] ||
    fail "this directory was installed before, and its key must not run without the data of that node. If that disk is lost, create a node with a new key: bitnexus cluster add, then bitnexus member replace"
[ "$(id -u)" = 0 ] || fail "only root may install a service"
[ -x /usr/local/bin/bitnexus ] || fail "the service runs /usr/local/bin/bitnexus, which is not there"
if [ "$here" != "$node" ]; then
    [ ! -e "$node" ] || fail "$node is there already: stop its service and move it away first"
    mkdir -p /var/lib/bitnexus
    mv "$here" "$node"
fi
id bitnexus >/dev/null 2>&1 || useradd --system --home-dir /var/lib/bitnexus --shell /bin/false bitnexus
chown -R bitnexus: /var/lib/bitnexus
chmod 700 /var/lib/bitnexus "$node"
cp "$node/bitnexus.service" "$unit"
chown root: "$unit"
chmod 644 "$unit"
systemctl daemon-reload
systemctl enable --now bitnexus
