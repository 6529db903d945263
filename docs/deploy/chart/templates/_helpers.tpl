{{/* The DNS domain of the pods. */}}
{{- define "ledger.domain" }}{{ .Release.Name }}.{{ .Release.Namespace }}.svc{{ end }}

{{/* The comma-separated URLs of all pods. */}}
{{- define "ledger.urls" }}
{{- range until (int .Values.replicas) }}
{{- if . }},{{ end }}https://{{ $.Release.Name }}-{{ . }}.{{ include "ledger.domain" $ }}:8001
{{- end }}
{{- end }}

{{/* The keys of node.toml that all pods share, as JSON. */}}
{{- define "ledger.settings" }}
{{- $initial := dict "initial_recovery_key" .Values.recoveryPublicKey }}
{{- mergeOverwrite $initial (.Values.settings | default dict) | toJson }}
{{- end }}

{{/* The fields that both containers share. The list of mounts comes last, so that it can be extended. */}}
{{- define "ledger.container" -}}
image: {{ quote .Values.image }}
resources:
  requests: {cpu: {{ quote .Values.cpu }}, memory: {{ .Values.memory }}}
  limits: {memory: {{ .Values.memory }}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
envFrom: {{ toJson .Values.envFrom }}
volumeMounts:
  - {name: volume, mountPath: /volume}
  - {name: tmp, mountPath: /tmp}
  - {name: config, mountPath: /etc/ledger, readOnly: true}
  {{- range $number, $secret := .Values.secretMounts }}
  - {name: secret-{{ $number }}, mountPath: /etc/secrets/{{ $secret }}, readOnly: true}
  {{- end }}
{{- end }}
