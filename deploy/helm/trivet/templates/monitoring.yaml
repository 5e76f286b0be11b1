{{- if .Values.metrics.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "trivet.fullname" $ }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) .Values.metrics.podMonitor.labels (include "trivet.labels" $ | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: trivet
  podTargetLabels: [app.kubernetes.io/component]
  podMetricsEndpoints:
    - port: admin
      # The namespace and pod labels of module metrics name the traced workload.
      honorLabels: {{ .Values.modules.prometheus.enabled }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
{{- $file := $.Files.Get "monitoring/alerts.yaml" | replace "docs/guides/runbook.md" .runbookURL | fromYaml }}
{{- $group := first $file.groups }}
{{- $rules := list }}
{{- $unknown := .disabled }}
{{- range $group.rules }}
{{- if has .alert $unknown }}
{{- $unknown = without $unknown .alert }}
{{- else }}
{{- $rules = append $rules . }}
{{- end }}
{{- end }}
{{- if $unknown }}
{{- fail (printf "metrics.prometheusRule.disabled: unknown alerts %v" $unknown) }}
{{- end }}
{{- $_ := set $group "rules" $rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "trivet.fullname" $ }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) .labels (include "trivet.labels" $ | fromYaml) | toYaml | nindent 4 }}
spec:
  {{- toYaml $file | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "trivet.fullname" $ }}-dashboard
  namespace: {{ .namespace | default $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) .labels (include "trivet.labels" $ | fromYaml) | toYaml | nindent 4 }}
data:
  trivet.json: |
    {{- $.Files.Get "monitoring/dashboard.json" | trim | nindent 4 }}
{{- end }}
{{- end }}
