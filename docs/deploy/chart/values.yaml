# See docs/operate/kubernetes.md. `helm upgrade` restarts no pod: run `bitnexus kubernetes roll` afterwards.

image: "" # required, with a digest or a tag other than `latest`
imagePullSecrets: []
recoveryPublicKey: "" # required: the output of `bitnexus key new recovery.key`. A change does not replace the key.

replicas: 3 # 3 or 5. A further pod waits for `bitnexus kubernetes join`.
zones: 3 # With 3, pods stay Pending unless each zone has a minority of them. With 1 or 2, a zone can have a majority. 0 ignores zones.
nodeSelector: {}
tolerations: []
podTemplate: {} # merged into the template of the pods, for example to add labels or a priority class

cpu: 1 # the request. There is no limit, because throttling delays heartbeats.
memory: 2Gi # both the request and the limit
storage: {size: 20Gi, className: ""} # fixed after the installation. Resize the claims instead.
tmpSize: 20Gi # `bitnexus verify` needs as much temporary space as the chain

settings: {} # keys of node.toml. They are stored in a ConfigMap, so include no password.
envFrom: [] # sources of the AWS_* variables, and of NAME in `postgres_dsn: env:NAME`
secretMounts: [] # Secrets to mount at /etc/secrets/NAME, such as the CA of PostgreSQL
serviceAccountAnnotations: {} # for example, an IAM role for S3

accessSecret: ledger-access # has access.toml
tlsSecret: ledger-tls # has tls.crt, tls.key and ca.crt
certManager:
  issuerRef: {} # If set, cert-manager fills tlsSecret.
  dnsNames: [] # in addition to *.RELEASE.NAMESPACE.svc
podMonitor:
  tokenSecret: "" # If set, the Prometheus Operator scrapes with this Secret's key `token`.
  labels: {}

hold: [] # pods that wait when they are next created. Prefer `bitnexus kubernetes hold`.
claimCheck: true # If false, pods need no API server, but ignore restored and held claims.
dnsCacheSeconds: 35 # A new pod is unready for this long. It must exceed the cluster's DNS caching.
