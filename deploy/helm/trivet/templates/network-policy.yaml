{{- /* The connections that trivet needs. No policy applies to port-forwards or probes. */ -}}
{{- if .Values.networkPolicy.enabled }}
{{- $sidecars := and .Values.telepresence.namespaces .Values.telepresence.sidecarAgents }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: traffic-manager
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "trivet.selector" "server" | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7400}]
      from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: trivet}}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
    {{- with .Values.networkPolicy.metrics }}
    - ports: [{port: 7401}]
      from: {{ toJson . }}
    {{- end }}
    {{- if or $sidecars .Values.tricorder.enabled }}
    # Upstream agents run in any namespace, and Tricorder's on the host network.
    - ports: [{port: 8081}]
    {{- end }}
  # No selector matches the API server, and upstream clients reach their destinations from here.
  egress: [{}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: trivet-node
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "trivet.selector" "node" | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- if or .Values.networkPolicy.clients .Values.networkPolicy.metrics }}
  ingress:
    {{- with .Values.networkPolicy.clients }}
    - ports: [{port: 7410}]
      from: {{ toJson . }}
    {{- end }}
    {{- with .Values.networkPolicy.metrics }}
    - ports: [{port: 7411}]
      from: {{ toJson . }}
    {{- end }}
  {{- end }}
  egress:
    {{- if .Values.modules.postgres.secret }}
    # Only the Secret has the address of the database.
    - {}
    {{- else }}
    - ports: [{port: 7400}]
      to:
        - podSelector:
            matchLabels:
              {{- include "trivet.selector" "server" | nindent 14 }}
    # No selector matches the API server, which a pod asks as it ends.
    - ports: [{port: 443}, {port: 6443}]
    # OpenShift's DNS pods listen on 5353.
    - ports: [{port: 53, protocol: UDP}, {port: 53}, {port: 5353, protocol: UDP}, {port: 5353}]
    {{- end }}
{{- else if .Values.networkPolicy.clients }}
{{- fail "networkPolicy.clients requires networkPolicy.enabled" }}
{{- end }}
