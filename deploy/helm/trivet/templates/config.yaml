apiVersion: v1
kind: ConfigMap
metadata:
  name: trivet-config
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
data:
  server.yaml: |
    {{- include "trivet.serverConfig" . | nindent 4 }}
  node.yaml: |
    {{- include "trivet.nodeConfig" . | nindent 4 }}
  {{- range $name, $key := .Values.modules.trustedKeys }}
  {{ $name }}.pub: {{ quote $key }}
  {{- end }}
