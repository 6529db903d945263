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
    # A copy of this ConfigMap in another namespace must not address the original ledger.
    export BITNEXUS_NODES={{ include "ledger.urls" . | replace (printf ".%s.svc:" .Release.Namespace) ".${POD_NAMESPACE}.svc:" }}
    exec bitnexus "$@"
