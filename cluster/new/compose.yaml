# Runs the node in this directory as a container: docker compose up --detach
# Set BITNEXUS_IMAGE to an image that contains the `bitnexus` command.
services:
  node:
    image: ${BITNEXUS_IMAGE:-bitnexus-ledger}
    entrypoint: [bitnexus, node, run, --data-dir, /node]
    volumes: [".:/node", /tmp] # on disk, because `bitnexus verify` needs as much space as the chain
    network_mode: host # the node listens on the host's own address
    environment: # for a backup repository on S3, from the shell or from .env in this directory
      AWS_ACCESS_KEY_ID: ${AWS_ACCESS_KEY_ID:-}
      AWS_SECRET_ACCESS_KEY: ${AWS_SECRET_ACCESS_KEY:-}
      AWS_SESSION_TOKEN: ${AWS_SESSION_TOKEN:-}
      AWS_REGION: ${AWS_REGION:-}
      AWS_DEFAULT_REGION: ${AWS_DEFAULT_REGION:-}
      AWS_ENDPOINT_URL: ${AWS_ENDPOINT_URL:-}
      AWS_ENDPOINT_URL_S3: ${AWS_ENDPOINT_URL_S3:-}
      AWS_ENDPOINT: ${AWS_ENDPOINT:-}
      AWS_SERVER_SIDE_ENCRYPTION: ${AWS_SERVER_SIDE_ENCRYPTION:-}
      AWS_SSE_KMS_KEY_ID: ${AWS_SSE_KMS_KEY_ID:-}
    # Root keeps only the capabilities needed to use the directory, regardless of its owner.
    user: "0:0"
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    restart: unless-stopped
    stop_grace_period: 30s
    ulimits: {nofile: 65536}
