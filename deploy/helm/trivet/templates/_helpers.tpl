{{/* Object names are fixed: a cluster has one installation, and clients look it up by name. */}}

{{/* Names the few objects that nothing looks up. */}}
{{- define "trivet.fullname" -}}
{{ .Values.fullnameOverride | default .Values.nameOverride | default "trivet" }}
{{- end }}

{{- define "trivet.labels" -}}
{{- $own := dict "app.kubernetes.io/name" "trivet" "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/version" .Chart.AppVersion "app.kubernetes.io/managed-by" .Release.Service }}
{{- merge $own (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{/* Selects the pods of a component, "server" or "node". */}}
{{- define "trivet.selector" -}}
app.kubernetes.io/name: trivet
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- define "trivet.image" -}}
{{- /* toJson keeps a numeric tag out of exponent notation. */ -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | toJson | trimAll "\"" }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Leaves out other architectures, Fargate and virtual nodes. */}}
{{- define "trivet.supportedNodes" -}}
- {key: kubernetes.io/os, operator: In, values: [linux]}
- {key: kubernetes.io/arch, operator: In, values: [amd64, arm64]}
- {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
- {key: type, operator: NotIn, values: [virtual-kubelet]}
{{- end }}

{{/*
Narrows .affinity to the supported nodes that match .expressions, without those named in .except, and to
those named in .only if there are any. Kubernetes needs one term to match, and every requirement in that term.
*/}}
{{- define "trivet.affinity" -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $affinity := deepCopy (.affinity | default dict) }}
{{- $terms := list }}
{{- range $term := dig "nodeAffinity" $required "nodeSelectorTerms" (list dict) $affinity }}
  {{- $expressions := concat ($term.matchExpressions | default list) (include "trivet.supportedNodes" $ | fromYamlArray) ($.expressions | default list) }}
  {{- range $only := $.only | default (list "") }}
    {{- $fields := $term.matchFields | default list }}
    {{- range $.except }}
      {{- $fields = append $fields (dict "key" "metadata.name" "operator" "NotIn" "values" (list .)) }}
    {{- end }}
    {{- with $only }}
      {{- $fields = append $fields (dict "key" "metadata.name" "operator" "In" "values" (list .)) }}
    {{- end }}
    {{- $terms = append $terms (dict "matchExpressions" $expressions) }}
    {{- with $fields }}{{ $_ := set (last $terms) "matchFields" . }}{{ end }}
  {{- end }}
{{- end }}
{{- mergeOverwrite $affinity (dict "nodeAffinity" (dict $required (dict "nodeSelectorTerms" $terms))) | toJson }}
{{- end }}

{{/* Continues a list with the items of a value. */}}
{{- define "trivet.items" -}}
{{- with . }}{{ toYaml . }}{{ end }}
{{- end }}

{{/*
Follows a server's name in its address. trivet completes it with the cluster's domain, which it
finds in the pod's search list, so the chart need not know the domain.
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

{{/*
A restart only adds load to a starved node, so one answer in ten minutes keeps a container alive, and it
has half an hour to start. The readiness probe comes last, so that a caller can add to it.
*/}}
{{- define "trivet.probes" -}}
startupProbe:
  httpGet: {path: /livez, port: admin}
  periodSeconds: 1
  timeoutSeconds: 60
  failureThreshold: 1800
livenessProbe:
  httpGet: {path: /livez, port: admin}
  periodSeconds: 60
  timeoutSeconds: 60
  failureThreshold: 10
readinessProbe:
  httpGet: {path: /readyz, port: admin}
  periodSeconds: 2
  timeoutSeconds: 5
{{- end }}
