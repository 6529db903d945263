# Runs the node in this directory as a container: docker compose up --detach
# Set BITNEXUS_IMAGE to an image that contains the `bitnexus` command.
services:
  node:
    image: ${BITNEXUS_IMAGE:-bitnexus-ledger}
    entrypoint: [bitnexus, node, run, --data-dir, /node]
    volumes: [".:/node", /tmp] # on disk, because `bitnexus verify` needs as much space as the chain
    network_mode: host # the node listens on the host's own address
    # Root keeps only the capabilities needed to use the directory, regardless of its owner.
    user: "0:0"
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    restart: unless-stopped
    stop_grace_period: 30s
    ulimits: {nofile: 65536}
