# Three nodes in one Kubernetes namespace. See docs/deploy/README.md for the setup.
# Prefer the Helm chart (docs/operate/kubernetes.md). With this file, a restored volume starts its old key.
apiVersion: v1
kind: Service
metadata:
  name: ledger
  labels: {app: ledger}
spec:
  clusterIP: None # gives each node its own DNS name, such as ledger-0.ledger
  publishNotReadyAddresses: true # nodes must find each other before any of them is ready
  selector: {app: ledger}
  ports:
    - {name: peers, port: 7001}
    - {name: https, port: 8001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ledger
spec:
  maxUnavailable: 1 # two of three nodes are a quorum
  selector:
    matchLabels: {app: ledger}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ledger
  labels: {app: ledger}
spec:
  serviceName: ledger
  replicas: 3
  podManagementPolicy: Parallel # the first node is ready only once a second one runs
  updateStrategy: # a rolling update ignores the disruption budget, so use `bitnexus kubernetes roll`
    type: OnDelete
    # Removes the default of an existing StatefulSet. Apply this once without --server-side.
    rollingUpdate: null
  selector:
    matchLabels: {app: ledger}
  template:
    metadata:
      labels: {app: ledger}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: ledger}
      initContainers:
        - name: receive # waits until the node's directory has been copied to a new volume
          image: bitnexus-ledger
          command: [sh, -c, "until [ -d /volume/node ]; do sleep 1; done"]
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts: &mounts
            - {name: volume, mountPath: /volume}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: node
          image: bitnexus-ledger
          args: [node, run, --data-dir, /volume/node]
          securityContext: *confined
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 4Gi}
          ports:
            - {name: peers, containerPort: 7001}
            - {name: https, containerPort: 8001}
          startupProbe: # an index rebuild can take hours, so fail only if progress stops
            exec:
              command: [bitnexus, node, wait, --live, --data-dir, /volume/node]
            timeoutSeconds: 604800
            failureThreshold: 3
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            initialDelaySeconds: 35 # the other pods' DNS caches must expire before the next eviction
            periodSeconds: 5
            timeoutSeconds: 3
          volumeMounts: *mounts
      volumes:
        - name: tmp # as large as the volume, because `bitnexus verify` needs as much space as the chain
          emptyDir: {sizeLimit: 20Gi}
  volumeClaimTemplates:
    - metadata:
        name: volume
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
