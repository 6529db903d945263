#!/bin/sh
# Installs the node in this directory as a systemd service. Run it as root.
# It moves the directory to /var/lib/bitnexus/node and makes the user bitnexus its owner.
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
[ "$(id -u)" = 0 ] || fail "run this script as root to install the service"
[ -x /usr/local/bin/bitnexus ] || fail "the service needs /usr/local/bin/bitnexus, which is not installed"
if [ "$here" != "$node" ]; then
    [ ! -e "$node" ] || fail "$node already exists: stop its service and move the directory away first"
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
