{{- $name := .Release.Name -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # one pod alone never becomes ready
  updateStrategy: {type: OnDelete} # a rolling update ignores the disruption budget
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    {{- mergeOverwrite (include "ledger.pod" . | fromYaml) (.Values.podTemplate | default dict) | toYaml | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: volume
      spec:
        accessModes: [ReadWriteOncePod]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
