#!/bin/sh
# Tests that a node can be restored: backs up the running node, creates a new node from the backup and
# verifies the new node's chain. Exits with 0 on success, and removes its temporary files.
#
#   try-restore.sh [DATA_DIR [WORK_DIR]]     WORK_DIR needs free space for two more copies of the chain
set -eu

data_dir=${1:-/var/lib/bitnexus/node}
work_dir=$(mktemp -d "${2:-${TMPDIR:-/tmp}}/try-restore.XXXXXX")
trap 'rm -r "$work_dir"' EXIT

bitnexus backup --data-dir "$data_dir" --output "$work_dir/backup"
bitnexus node init --data-dir "$work_dir/node" --name restored --from-backup "$work_dir/backup" \
    --peer 127.0.0.1:7101 --http 127.0.0.1:8101
bitnexus verify --data-dir "$work_dir/node"
