{{- if .Values.metrics.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: trivet
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
    {{- with .Values.metrics.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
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
  name: trivet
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
  name: trivet-dashboard
  namespace: {{ .namespace | default $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) .labels (include "trivet.labels" $ | fromYaml) | toYaml | nindent 4 }}
data:
  trivet.json: |
    {{- $.Files.Get "monitoring/dashboard.json" | trim | nindent 4 }}
{{- end }}
{{- end }}
