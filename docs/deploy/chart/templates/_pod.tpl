{{/* The template of the pods, before the value `podTemplate` is merged into it. */}}
{{- define "ledger.pod" }}
{{- $name := .Release.Name }}
{{- $zones := int .Values.zones }}
{{- $twoPerZone := and (eq (int .Values.replicas) 5) (has $zones (list 3 4)) -}}
metadata:
  labels: {app: {{ $name }}}
  annotations:
    checksum/settings: {{ include "ledger.settings" . | sha256sum | quote }}
spec:
  serviceAccountName: {{ $name }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
  nodeSelector: {{ toJson .Values.nodeSelector }}
  tolerations: {{ toJson .Values.tolerations }}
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
            matchLabels: {app: {{ $name }}}
      {{- if $twoPerZone }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: topology.kubernetes.io/zone
            labelSelector:
              matchLabels: {app: {{ $name }}}
      {{- end }}
  {{- if $zones }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: DoNotSchedule
      labelSelector:
        matchLabels: {app: {{ $name }}}
      {{- if not $twoPerZone }}
      maxSkew: 1
      minDomains: {{ $zones }}
      {{- else }}
      maxSkew: 2 # with fewer than minDomains zones, this is the limit per zone
      minDomains: 1000
    - topologyKey: topology.kubernetes.io/zone # these pods remain after a return to three voters
      whenUnsatisfiable: ScheduleAnyway
      maxSkew: 1
      labelSelector:
        matchExpressions:
          - key: statefulset.kubernetes.io/pod-name
            operator: In
            values: [{{ $name }}-0, {{ $name }}-1, {{ $name }}-2]
      {{- end }}
  {{- end }}
  initContainers:
    - name: gate # has no probes, so that an adoption or a recovery can take hours
      command: [python, -m, bitnexus.cluster.kubernetes, gate]
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
        - {name: POD_VOLUME_DIR, value: /volume}
        - {name: POD_CONFIG_DIR, value: /etc/ledger}
        - {name: POD_API_DIR, value: /etc/api}
      {{- include "ledger.container" . | nindent 6 }}
        - {name: api, mountPath: /etc/api, readOnly: true}
  containers:
    - name: node
      args: [node, run, --data-dir, /volume/node]
      env:
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
      {{- include "ledger.container" . | nindent 6 }}
      ports:
        - {name: peers, containerPort: 7001}
        - {name: https, containerPort: 8001}
      startupProbe: # an index rebuild can take hours, so fail only if progress stops
        exec:
          command: [bitnexus, node, wait, --live, --data-dir, /volume/node]
        timeoutSeconds: 604800
      livenessProbe:
        httpGet: {path: /livez, port: https, scheme: HTTPS}
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe: # the disruption budget must not count a learner
        httpGet: {path: "/readyz?voter=true", port: https, scheme: HTTPS}
        initialDelaySeconds: {{ .Values.dnsCacheSeconds }} # evictions ignore minReadySeconds
        periodSeconds: 5
        timeoutSeconds: 3
  volumes:
    - name: tmp
      emptyDir: {sizeLimit: {{ .Values.tmpSize }}}
    - name: config # never mount it with subPath, which receives no updates
      projected:
        defaultMode: 288 # 0440
        sources:
          - configMap: {name: {{ $name }}}
          - configMap: {name: {{ $name }}-genesis, optional: true}
          - secret:
              name: {{ quote .Values.accessSecret }}
              items: [{key: access.toml, path: access.toml}]
          - secret:
              name: {{ quote .Values.tlsSecret }}
              items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
    - name: api
      projected:
        sources:
          - serviceAccountToken: {path: token}
          - configMap: {name: kube-root-ca.crt}
    {{- range $number, $secret := .Values.secretMounts }}
    - name: secret-{{ $number }}
      projected:
        defaultMode: 288
        sources:
          - secret: {name: {{ quote $secret }}}
    {{- end }}
{{- end }}
