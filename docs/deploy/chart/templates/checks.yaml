{{- /* Checks that the schema cannot express. This file renders nothing. */}}
{{- if hasSuffix ":latest" .Values.image }}
{{- fail "image: the tag `latest` would upgrade a node at any restart. Use a version or a digest" }}
{{- end }}

{{- range .Values.hold }}
{{- if not (regexMatch (printf "^%s-[0-4]$" $.Release.Name) .) }}
{{- fail (printf "hold: %s is not a pod of this release, such as %s-0" . $.Release.Name) }}
{{- end }}
{{- end }}

{{- /* Only voters are ready. `lookup` finds nothing under `helm template`. */}}
{{- range untilStep (int .Values.replicas) 5 1 }}
{{- $pod := printf "%s-%d" $.Release.Name . }}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $.Release.Namespace $pod) }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "replicas: %s is still a voter. Run `bitnexus member remove %s`, and wait until the pod is unready" $pod $pod) }}
{{- end }}
{{- end }}
{{- end }}
