{{- /* Checks that the schema cannot express. This file renders nothing. */}}
{{- if hasSuffix ":latest" .Values.image }}
{{- fail "image: the tag `latest` would upgrade a node at any restart. Use a version or a digest" }}
{{- end }}

{{- /* A pod's label controller-revision-hash appends 11 characters, and can have 63. */}}
{{- if and .Release.IsInstall (gt (len .Release.Name) 52) }}
{{- fail (printf "the release name has %d characters, so Kubernetes would reject its pods. Use at most 52" (len .Release.Name)) }}
{{- end }}

{{- $pod := .Values.podTemplate | default dict }}
{{- range list "containers" "initContainers" "volumes" }}
{{- if hasKey ($pod.spec | default dict) . }}
{{- fail (printf "podTemplate: spec.%s would replace the chart's own list. Remove it" .) }}
{{- end }}
{{- end }}
{{- if hasKey (dig "metadata" "labels" dict $pod) "app" }}
{{- fail "podTemplate: the label `app` selects the release's pods, so it cannot change. Remove it" }}
{{- end }}

{{- range .Values.hold }}
{{- if not (regexMatch (printf "^%s-[0-4]$" $.Release.Name) .) }}
{{- fail (printf "hold: %s is not a pod of this release, such as %s-0" . $.Release.Name) }}
{{- end }}
{{- end }}

{{- if not .Values.claimCheck }}
{{- range until (int .Values.replicas) }}
{{- $claim := printf "volume-%s-%d" $.Release.Name . }}
{{- if dig "metadata" "annotations" "bitnexus/hold" "" (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim) }}
{{- fail (printf "claimCheck: false would ignore the hold on %s. First release it with `bitnexus kubernetes join` or `trust`" $claim) }}
{{- end }}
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
