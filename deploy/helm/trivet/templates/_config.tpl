{{/* The configuration files. Settings that differ between pods come from the environment. */}}

{{- define "trivet.serverConfig" -}}
# "trivet admin server recover" puts its backup next to the directory.
dataDir: /data/server
admin: ":7401"
peers:
  {{- range until (int .Values.server.replicas) }}
  - name: traffic-manager-{{ . }}
    address: traffic-manager-{{ . }}{{ include "trivet.addressSuffix" $ }}
  {{- end }}
{{- if gt (int .Values.server.raftMultiplier) 1 }}
raftMultiplier: {{ .Values.server.raftMultiplier }}
{{- end }}
backups:
  interval: {{ .Values.server.backups.interval | quote }}
  retain: {{ int .Values.server.backups.retain }}
  dir: /data/backups
limits:
  connections: {{ int .Values.server.maxConnections }}
kubernetes:
  namespace: {{ .Release.Namespace | quote }}
  clusterName: {{ .Values.clusterName | quote }}
  ephemeral: {{ not .Values.server.storage.enabled }}
{{- if or .Values.telepresence.namespaces .Values.tricorder.enabled }}
{{- $sidecars := and .Values.telepresence.namespaces .Values.telepresence.sidecarAgents }}
upstream:
  listen: {{ if or $sidecars .Values.tricorder.enabled }}":8081"{{ else }}"127.0.0.1:8081"{{ end }}
  modules: {{ .Values.tricorder.enabled }}
  {{- if .Values.telepresence.namespaces }}
  clients: true
  agents: {{ .Values.telepresence.sidecarAgents }}
  requireToken: {{ .Values.telepresence.requireToken }}
  allowReplace: {{ .Values.telepresence.allowReplace }}
  namespaces: {{ toJson .Values.telepresence.namespaces }}
  {{- end }}
{{- end }}
{{- with .Values.applicationAPI.port }}
applicationAPI:
  port: {{ int . }}
{{- end }}
modules:
  allowUnsigned: {{ empty .Values.modules.trustedKeys }}
  trust: {{ include "trivet.trustedKeyFiles" . }}
  {{- if .Values.requests.enabled }}
  {{- if not .Values.modules.enabled }}
  {{- fail "requests.enabled requires modules.enabled" }}
  {{- else if .Values.modules.trustedKeys }}
  {{- fail "requests.enabled deploys an unsigned module, which modules.trustedKeys forbids. Instead, run: trivet module build requests --key-file KEY && trivet module deploy requests.trivet" }}
  {{- end }}
  deploy: [requests]
  {{- end }}
{{- if .Values.requests.tls }}
{{- if not .Values.requests.enabled }}
{{- fail "requests.tls requires requests.enabled. If you deploy the module requests yourself, build or deploy it with --param tls=true" }}
{{- end }}
requests: {tls: true}
{{- end }}
log: {{ toJson .Values.log }}
{{- if .Values.tricorder.enabled }}
tricorder:
  namespaces: {{ toJson .Values.tricorder.namespaces }}
  {{- with .Values.tricorder.postgres }}
  {{- if .secret }}
  postgres:
    urlFile: /etc/trivet-postgres/{{ .key }}
    {{- if .caSecret }}
    caFile: /etc/trivet-postgres-ca/ca.crt
    {{- end }}
  {{- else if .caSecret }}
  {{- fail "tricorder.postgres.caSecret requires tricorder.postgres.secret" }}
  {{- end }}
  {{- end }}
{{- else if .Values.tricorder.postgres.secret }}
{{- fail "tricorder.postgres.secret requires tricorder.enabled" }}
{{- end }}
{{- end }}

{{- define "trivet.nodeConfig" -}}
servers:
  {{- range until (int .Values.server.replicas) }}
  - traffic-manager-{{ . }}{{ include "trivet.addressSuffix" $ }}
  {{- end }}
stateDir: /var/lib/trivet
credentials: /var/lib/trivet/credentials
serviceAccount:
  tokenFile: /etc/trivet-identity/token
  caFile: /etc/trivet-identity/ca.crt
admin: 0.0.0.0:7411
ownCgroup: true
drainTimeout: {{ int .Values.node.drainSeconds }}s
containerd:
  address: {{ quote .Values.node.containerdSocket }}
  namespaces: [k8s.io]
{{- if .Values.telepresence.namespaces }}
upstream:
  agentPort: {{ .Values.telepresence.agentPort }}
  namespaces: {{ toJson .Values.telepresence.namespaces }}
{{- end }}
modules:
  enabled: {{ .Values.modules.enabled }}
  retention: {{ toJson .Values.modules.retention }}
  prometheus: {{ toJson .Values.modules.prometheus }}
  {{- with .Values.modules.postgres }}
  {{- if .secret }}
  postgres:
    urlFile: /etc/trivet-postgres/{{ .key }}
    {{- if .caSecret }}
    caFile: /etc/trivet-postgres-ca/ca.crt
    {{- end }}
  {{- else if .caSecret }}
  {{- fail "modules.postgres.caSecret requires modules.postgres.secret" }}
  {{- end }}
  {{- end }}
  allowPrivileged: {{ .Values.modules.allowPrivileged }}
  network: /proc/1/ns/net
  maxMemoryMiB: {{ int .Values.modules.maxMemoryMiB }}
  maxMapMiB: {{ int .Values.modules.maxMapMiB }}
  maxCPUPercent: {{ int .Values.modules.maxCPUPercent }}
  allowUnsigned: {{ empty .Values.modules.trustedKeys }}
  trust: {{ include "trivet.trustedKeyFiles" . }}
  {{- if .Values.modules.trustBuiltin }}
  trustBuiltin: true
  {{- end }}
debug:
  enabled: {{ .Values.debug.enabled }}
  allowOperators: {{ .Values.debug.allowOperators }}
  containerLogs: /var/log/pods
  {{- if .Values.metropolis.enabled }}
  {{- if not .Values.debug.enabled }}
  {{- fail "metropolis.enabled requires debug.enabled" }}
  {{- end }}
  {{- /* Each pod has its own loopback interface, so an old and a new pod can both listen. */}}
  listen: 127.0.0.1:7837
  {{- end }}
  {{- if .Values.debug.kubeconfig.caSecret }}
  kubeconfig:
    caCertificate: /etc/trivet-identity/client-ca.crt
    caKey: /etc/trivet-identity/client-ca.key
    serverCA: /etc/trivet-identity/server-ca.crt
    server: {{ required "debug.kubeconfig.caSecret requires debug.kubeconfig.server" .Values.debug.kubeconfig.server | quote }}
    allow: {{ toJson .Values.debug.kubeconfig.allow }}
  {{- else if .Values.debug.kubeconfig.allow }}
  {{- fail "debug.kubeconfig.allow requires debug.kubeconfig.caSecret" }}
  {{- end }}
log: {{ toJson .Values.log }}
{{- end }}

{{- define "trivet.trustedKeyFiles" -}}
{{- $files := list }}
{{- range $name, $_ := .Values.modules.trustedKeys }}
{{- $files = append $files (printf "/etc/trivet/%s.pub" $name) }}
{{- end }}
{{- toJson $files }}
{{- end }}
