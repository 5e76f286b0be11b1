{{- /* The values that change without a restart. The servers watch this object. */ -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: trivet-values
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" . | nindent 4 }}
data:
  podEgress: {{ join "," .Values.podEgress | quote }}
