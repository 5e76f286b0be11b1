{{- include "trivet.survey" . }}
{{- $priorityClass := printf "%s-node" (include "trivet.fullname" .) }}
# The account's tokens prove a node's name to the servers.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: trivet-node
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
  annotations: {{ merge (dict "helm.sh/resource-policy" "keep") ((.Values.node.serviceAccount).annotations | default dict) | toJson }}
---
# A pod that ends deletes its node's stored rows if both this and the DaemonSet are gone. The account
# and its role outlive "helm uninstall", so that the pod can still ask.
apiVersion: v1
kind: ConfigMap
metadata:
  name: trivet-installed
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trivet-node
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
rules:
  - {apiGroups: [""], resources: [namespaces], resourceNames: [{{ quote .Release.Namespace }}], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [trivet-installed], verbs: [get]}
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [trivet-node], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trivet-node
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: trivet-node}
subjects:
  - {kind: ServiceAccount, name: trivet-node, namespace: {{ quote .Release.Namespace }}}
{{- if not .Values.node.priorityClassName }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ $priorityClass }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
description: Keeps trivet's node pods from being evicted before the workloads whose connections they carry.
value: 1000000
preemptionPolicy: Never
{{- end }}
{{- /* A second DaemonSet, without requests, serves the nodes that have nothing left to request. */}}
{{- range $packed := ternary (list false) (list false true) (empty .cluster.packed) }}
{{- with $ }}
{{- $placement := dict "affinity" .Values.node.affinity "except" .cluster.packed }}
{{- $resources := .Values.node.resources }}
{{- $metadata := include "trivet.podMetadata" (list . "node" "7411") | fromYaml }}
{{- if $packed }}
  {{- $placement = dict "affinity" .Values.node.affinity "only" .cluster.packed }}
  {{- $resources = set (deepCopy ($resources | default dict)) "requests" (dict "cpu" "0" "memory" "0") }}
  {{- $_ := set $metadata.labels "trivet.dev/packed" "true" }}
{{- end }}
{{- $_ := set $placement "expressions" (list (dict "key" "trivet.dev/exclude" "operator" "NotIn" "values" (list "true"))) }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: trivet-node{{ if $packed }}-packed{{ end }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "trivet.selector" "node" | nindent 6 }}
      {{- if $packed }}
      trivet.dev/packed: "true"
      {{- end }}
  # The new pod takes over from the old one before it reports ready.
  # Where both do not fit, the servers delete the old one first.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: {{ toJson .Values.node.maxSurge }}, maxUnavailable: 0}
  template:
    metadata:
      {{- toYaml $metadata | nindent 6 }}
    spec:
      serviceAccountName: trivet-node
      automountServiceAccountToken: true
      # Handing over and cleaning up take time too.
      terminationGracePeriodSeconds: {{ add .Values.node.drainSeconds 60 }}
      # The variables give the servers' cluster IPs while DNS is down.
      enableServiceLinks: true
      # The node reaches containerd and the namespaces of other pods through /proc.
      hostPID: true
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.node.nodeSelector }}
      tolerations: {{ toJson .Values.node.tolerations }}
      affinity: {{ include "trivet.affinity" $placement }}
      priorityClassName: {{ .Values.node.priorityClassName | default $priorityClass | quote }}
      containers:
        - name: node
          image: {{ include "trivet.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/trivet, node, --config, /etc/trivet/node.yaml]
          env:
            - name: TRIVET_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: TRIVET_NODE_INSTANCE
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            {{- include "trivet.items" .Values.node.extraEnv | nindent 12 }}
          ports:
            - {name: direct, containerPort: 7410}
            - {name: admin, containerPort: 7411}
          {{- include "trivet.probes" . | nindent 10 }}
            # During an upgrade, Kubernetes deletes an unready pod without waiting for its successor.
            # The servers restart at the same time, so this allows two minutes without them.
            failureThreshold: 60
          resources: {{ toJson $resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # The default profiles forbid mounting tracefs and inspecting other pods.
            appArmorProfile: {type: Unconfined}
            seccompProfile: {type: Unconfined}
            seLinuxOptions: {type: spc_t}
            capabilities:
              drop: [ALL]
              # SYS_ADMIN includes BPF, which kind's nodes lack under Docker 20.10.
              add:
                - SYS_ADMIN # enter network namespaces, load eBPF programs, mount tracefs
                - NET_ADMIN # redirect connections
                - SYS_PTRACE # open the namespaces of other users' processes
                - DAC_OVERRIDE # access their files
                - DAC_READ_SEARCH # open cgroups by handle
                - NET_BIND_SERVICE # take over connections, and answer UDP traffic, on ports below 1024
                - NET_RAW # answer intercepted UDP traffic, and run socket programs
                {{- if .cluster.mayLockMemory }}
                - SYS_RESOURCE # lift the limit on locked memory, against which Linux 5.10 counts eBPF maps
                {{- end }}
                {{- if .Values.modules.enabled }}
                - SETUID # run module workers as an unprivileged user
                - SETGID
                - KILL # stop them
                - LEASE # remove uprobes before another user's program is overwritten
                {{- end }}
                {{- if or .Values.modules.enabled .Values.debug.enabled }}
                - SYSLOG # resolve kernel addresses in stack traces, and read the kernel's log
                {{- end }}
                {{- if .Values.debug.enabled }}
                - SYS_CHROOT # run the machine's journalctl
                {{- end }}
          volumeMounts:
            - {name: config, mountPath: /etc/trivet, readOnly: true}
            - {name: identity, mountPath: /etc/trivet-identity, readOnly: true}
            - {name: state, mountPath: /var/lib/trivet}
            - {name: run, mountPath: /run/trivet}
            - {name: tmp, mountPath: /tmp}
            - {name: cgroups, mountPath: /sys/fs/cgroup, readOnly: true}
            - {name: pod-logs, mountPath: /var/log/pods, readOnly: true}
            {{- if .Values.modules.postgres.secret }}
            - {name: postgres, mountPath: /etc/trivet-postgres, readOnly: true}
            {{- end }}
            {{- if .Values.modules.postgres.caSecret }}
            - {name: postgres-ca, mountPath: /etc/trivet-postgres-ca, readOnly: true}
            {{- end }}
            {{- include "trivet.items" .Values.node.extraVolumeMounts | nindent 12 }}
      volumes:
        {{- include "trivet.items" .Values.node.extraVolumes | nindent 8 }}
        {{- with .Values.modules.postgres.secret }}
        # A missing Secret appears in "trivet module status" and does not stop the node.
        - name: postgres
          secret: {secretName: {{ quote . }}, optional: true, defaultMode: 0400}
        {{- end }}
        {{- with .Values.modules.postgres.caSecret }}
        - name: postgres-ca
          secret: {secretName: {{ quote . }}, optional: true, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        - {{ include "trivet.configVolume" (list . "node") | indent 10 | trim }}
        - name: identity
          projected:
            defaultMode: 0400
            sources:
              - serviceAccountToken: {audience: trivet, expirationSeconds: 3600, path: token}
              # The pod waits until a server has published this ConfigMap.
              - configMap:
                  name: trivet-cluster
                  items: [{key: ca.crt, path: ca.crt}]
              {{- with .Values.debug.kubeconfig.caSecret }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: tls.crt, path: client-ca.crt}, {key: tls.key, path: client-ca.key}]
              - configMap:
                  name: kube-root-ca.crt
                  items: [{key: ca.crt, path: server-ca.crt}]
              {{- end }}
        - name: state
          hostPath: {path: {{ quote .Values.node.stateDir }}, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/trivet, type: DirectoryOrCreate}
        - name: tmp
          emptyDir: {}
        - name: cgroups
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        - name: pod-logs
          hostPath: {path: /var/log/pods, type: Directory}
{{- end }}
{{- end }}
