apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  release.json: |
    {
      "name": {{ toJson .Release.Name }},
      "namespace": {{ toJson .Release.Namespace }},
      "replicas": {{ .Values.replicas }},
      "hold": {{ .Values.hold | default list | toJson }},
      "claim_check": {{ .Values.claimCheck }},
      "settings": {{ include "ledger.settings" . }}
    }
  client.sh: |
    # Runs a bitnexus command with the token on the first line of stdin.
    # SSL_CERT_FILE is not set for the whole pod, because it would replace the trust for S3.
    read -r BITNEXUS_TOKEN
    export BITNEXUS_TOKEN SSL_CERT_FILE="${0%/*}/ca.crt"
    export BITNEXUS_NODES={{ include "ledger.urls" . }}
    exec bitnexus "$@"
