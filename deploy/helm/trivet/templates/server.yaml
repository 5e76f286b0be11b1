{{- $replicas := int .Values.server.replicas }}
{{- $installed := dig "metadata" "annotations" "trivet.dev/servers" "" (lookup "apps/v1" "StatefulSet" .Release.Namespace "traffic-manager") }}
{{- if and $installed (ne $installed (toString $replicas)) }}
{{- fail (printf "server.replicas must stay %s; see \"Small clusters\" in docs/guides/install.md" $installed) }}
{{- end }}
{{- include "trivet.survey" . }}
{{- if .cluster.visible }}
{{- include "trivet.checkPodSecurity" . }}
{{- include "trivet.checkRuntimes" . }}
{{- include "trivet.checkStorage" . }}
{{- include "trivet.checkFixedValues" . }}
{{- end }}
{{- $servers := dict "matchLabels" (include "trivet.selector" "server" | fromYaml) }}
{{- $byNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $servers }}
{{- $byZone := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $servers }}
{{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $byNode) (dict "weight" 100 "podAffinityTerm" $byZone)) }}
{{- if eq .Values.server.antiAffinity "required" }}
{{- $_ := set $apart "requiredDuringSchedulingIgnoredDuringExecution" (list $byNode) }}
{{- end }}
{{- $affinity := merge (deepCopy (.Values.server.affinity | default dict)) (dict "podAntiAffinity" $apart) }}
# Upstream Telepresence clients expect the name traffic-manager.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: traffic-manager
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
  annotations:
    trivet.dev/servers: {{ quote $replicas }}
spec:
  replicas: {{ $replicas }}
  serviceName: traffic-manager
  # No server is ready alone. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "trivet.selector" "server" | nindent 6 }}
  template:
    metadata:
      {{- include "trivet.podMetadata" (list . "server" "7401") | nindent 6 }}
    spec:
      serviceAccountName: trivet-server
      # The variables give the servers' cluster IPs while DNS is down.
      enableServiceLinks: true
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.server.nodeSelector }}
      tolerations: {{ toJson .Values.server.tolerations }}
      {{- with .Values.server.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity: {{ include "trivet.affinity" (dict "affinity" $affinity) }}
      {{- with .Values.server.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: {{ include "trivet.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/trivet, server, --config, /etc/trivet/server.yaml]
          env:
            - name: TRIVET_SERVER_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: TRIVET_SERVER_ADVERTISE
              value: $(TRIVET_SERVER_NAME){{ include "trivet.addressSuffix" . }}
            - name: TRIVET_SERVER_KUBERNETES_POD_ADDRESS
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- include "trivet.items" .Values.server.extraEnv | nindent 12 }}
          ports:
            - {name: main, containerPort: 7400}
            - {name: admin, containerPort: 7401}
          {{- include "trivet.probes" . | nindent 10 }}
          resources: {{ toJson .Values.server.resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/trivet, readOnly: true}
            - {name: data, mountPath: /data}
            {{- if .Values.tricorder.postgres.secret }}
            - {name: postgres, mountPath: /etc/trivet-postgres, readOnly: true}
            {{- end }}
            {{- if .Values.tricorder.postgres.caSecret }}
            - {name: postgres-ca, mountPath: /etc/trivet-postgres-ca, readOnly: true}
            {{- end }}
            {{- include "trivet.items" .Values.server.extraVolumeMounts | nindent 12 }}
      volumes:
        {{- include "trivet.items" .Values.server.extraVolumes | nindent 8 }}
        {{- with .Values.tricorder.postgres.secret }}
        # A missing Secret fails the rollouts to upstream agents and does not stop the server.
        - name: postgres
          secret: {secretName: {{ quote . }}, optional: true, defaultMode: 0440}
        {{- end }}
        {{- with .Values.tricorder.postgres.caSecret }}
        - name: postgres-ca
          secret: {secretName: {{ quote . }}, optional: true, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        - {{ include "trivet.configVolume" (list . "server") | indent 10 | trim }}
  {{- if not .Values.server.storage.enabled }}
        - name: data
          emptyDir: {}
  {{- else }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.server.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.server.storage.size }}
  {{- end }}
{{- /* With fewer nodes, one has the quorum, and a budget would block its drain forever. */}}
{{- $redundant := or (not .cluster.visible) (ge (int .cluster.serverNodes) $replicas) }}
{{- if and .Values.server.disruptionBudget (gt $replicas 1) $redundant }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: traffic-manager
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "trivet.selector" "server" | nindent 6 }}
{{- end }}
{{- range until $replicas }}
---
# A ClusterIP follows a new pod at once. A headless name would wait for DNS caches.
apiVersion: v1
kind: Service
metadata:
  name: traffic-manager-{{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: traffic-manager-{{ . }}
  ports:
    - {name: main, port: 7400, targetPort: main}
{{- end }}
