{{- if .Values.podMonitor.tokenSecret -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.podMonitor.labels }}
spec:
  selector:
    matchLabels: {app: {{ .Release.Name }}}
  podMetricsEndpoints:
    - port: https
      scheme: https
      authorization:
        credentials: {name: {{ quote .Values.podMonitor.tokenSecret }}, key: token}
      tlsConfig:
        serverName: {{ .Release.Name }}-0.{{ include "ledger.domain" . }} # all pods share one certificate
        ca:
          secret: {name: {{ quote .Values.tlsSecret }}, key: ca.crt}
      relabelings:
        - {action: replace, targetLabel: job, replacement: bitnexus} # the job in docs/alerts.yml
        - {action: replace, targetLabel: ledger, replacement: "{{ .Release.Namespace }}/{{ .Release.Name }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
