{{/* Object names are fixed: a cluster has one installation, and clients look it up by name. */}}

{{- define "trivet.labels" -}}
app.kubernetes.io/name: trivet
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Selects the pods of a component, "server" or "node". */}}
{{- define "trivet.selector" -}}
app.kubernetes.io/name: trivet
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- define "trivet.image" -}}
{{- /* toJson keeps a numeric tag out of exponent notation. */ -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | toJson | trimAll "\"" }}
{{- end }}

{{/*
Follows a server's name in its address. The cluster's own search domains complete it. With the
cluster domain, it would be tried under the node's search domains first, which go upstream.
*/}}
{{- define "trivet.addressSuffix" -}}
.{{ .Release.Namespace }}.svc:7400
{{- end }}

{{/* Takes a list of the root context, the component and its admin port. */}}
{{- define "trivet.podMetadata" -}}
{{- $root := index . 0 }}
{{- $component := index . 1 }}
{{- $annotations := dict "trivet.dev/config" (include (printf "trivet.%sConfig" $component) $root) }}
{{- range $i, $name := keys $root.Values.modules.trustedKeys | sortAlpha }}
{{- $_ := set $annotations (printf "trivet.dev/trusted-key-%d" $i) (get $root.Values.modules.trustedKeys $name) }}
{{- end }}
{{- if $root.Values.metrics.annotations }}
{{- $annotations = merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" (index . 2)) }}
{{- end }}
{{- range $key, $value := $root.Values.podAnnotations }}
{{- $_ := set $annotations $key (toString $value) }}
{{- end -}}
labels:
  {{- merge (include "trivet.selector" $component | fromYaml) (include "trivet.labels" $root | fromYaml) $root.Values.podLabels | toYaml | nindent 2 }}
annotations:
  {{- toYaml $annotations | nindent 2 }}
{{- end }}

{{/*
Takes a list of the root context and the component. Each pod carries its own configuration in its
annotations. A ConfigMap would be changed or deleted by an upgrade while old containers can still restart.
*/}}
{{- define "trivet.configVolume" -}}
name: config
downwardAPI:
  items:
    - {path: {{ index . 1 }}.yaml, fieldRef: {fieldPath: "metadata.annotations['trivet.dev/config']"}}
    {{- range $i, $name := keys (index . 0).Values.modules.trustedKeys | sortAlpha }}
    - {path: {{ $name }}.pub, fieldRef: {fieldPath: "metadata.annotations['trivet.dev/trusted-key-{{ $i }}']"}}
    {{- end }}
{{- end }}

{{/* The startup probe allows ten minutes to obtain credentials and load the state. The readiness probe comes last, so that a caller can add to it. */}}
{{- define "trivet.probes" -}}
startupProbe:
  httpGet: {path: /livez, port: admin}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 600
livenessProbe:
  httpGet: {path: /livez, port: admin}
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: admin}
  periodSeconds: 2
  timeoutSeconds: 5
{{- end }}
