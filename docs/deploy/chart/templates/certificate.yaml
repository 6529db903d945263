{{- if .Values.certManager.issuerRef -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
spec:
  secretName: {{ quote .Values.tlsSecret }}
  issuerRef: {{ toJson .Values.certManager.issuerRef }}
  commonName: {{ .Release.Name }}
  usages: [digital signature, key encipherment, server auth]
  dnsNames:
    - "*.{{ include "ledger.domain" . }}"
    {{- range .Values.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
{{- end }}
