# Three nodes, PostgreSQL, Prometheus and Grafana on one machine. See docs/deploy/README.md.
name: bitnexus

x-node: &node
  image: ${BITNEXUS_IMAGE:-bitnexus-ledger}
  command: [node, run, --data-dir, /node]
  # Root keeps only the capabilities needed to use the directory, regardless of its owner.
  user: "0:0"
  cap_drop: [ALL]
  cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  secrets: [postgres.dsn]
  restart: unless-stopped
  stop_grace_period: 30s
  ulimits: {nofile: 65536}

# Each node's /tmp is a volume on disk, because `bitnexus verify` needs as much space as the chain.
services:
  node1:
    <<: *node
    volumes: ["./ledger/node1:/node", /tmp]
    ports: ["127.0.0.1:8001:8001"]
  node2:
    <<: *node
    volumes: ["./ledger/node2:/node", /tmp]
  node3:
    <<: *node
    volumes: ["./ledger/node3:/node", /tmp]

  # docker compose run --rm client status
  client:
    image: ${BITNEXUS_IMAGE:-bitnexus-ledger}
    profiles: [client]
    entrypoint: [sh, -c, '. ./client.sh && exec bitnexus "$$@"', bitnexus]
    user: "0:0"
    working_dir: /ledger
    volumes: ["./ledger:/ledger"]

  postgres:
    image: postgres:17-bookworm
    environment:
      POSTGRES_USER: ledger
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres.password
    secrets: [postgres.password]
    volumes: ["postgres:/var/lib/postgresql/data"]
    shm_size: 256mb
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.4.0
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../alerts.yml:/etc/prometheus/alerts.yml:ro
      - ./ledger/ca.crt:/etc/prometheus/ca.crt:ro
      - ./ledger/prometheus.token:/etc/prometheus/bitnexus.token:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.0.0
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana.password
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/bitnexus/dashboard.json
    secrets: [grafana.password]
    volumes:
      - ./grafana/datasources.yml:/etc/grafana/provisioning/datasources/bitnexus.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/bitnexus.yml:ro
      - ./grafana/dashboard.json:/etc/grafana/bitnexus/dashboard.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped

secrets:
  postgres.dsn: {file: ./ledger/postgres.dsn}
  postgres.password: {file: ./ledger/postgres.password}
  grafana.password: {file: ./ledger/grafana.password}

volumes:
  postgres:
  prometheus:
  grafana:
