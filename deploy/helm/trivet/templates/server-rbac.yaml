apiVersion: v1
kind: ServiceAccount
metadata:
  name: trivet-server
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
  {{- with (.Values.server.serviceAccount).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: trivet-server
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
rules:
  # Workloads, Services and subnets.
  - apiGroups: [""]
    resources: [nodes, pods, services]
    verbs: [list, watch]
  - apiGroups: [apps]
    resources: [daemonsets, deployments, replicasets, statefulsets]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [cronjobs, jobs]
    verbs: [list, watch]
  - apiGroups: [argoproj.io]
    resources: [rollouts]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses, servicecidrs]
    verbs: [list, watch]
  # Authentication and authorization.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [roles, rolebindings, clusterroles, clusterrolebindings]
    verbs: [list, watch]
  # Who may log in. The servers can bind no other role.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [trivet-login]
    verbs: [get, update]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterroles]
    resourceNames: [trivet-login]
    verbs: [bind]
  # User logins. The admission policy trivet-server protects the requests of other signers.
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [list, watch, delete]
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [trivet.dev/user]
    verbs: [approve, sign]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: trivet-server
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: trivet-server}
subjects:
  - kind: ServiceAccount
    name: trivet-server
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trivet-server
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
rules:
  # RBAC cannot restrict create by name, so the admission policy trivet-server does.
  - apiGroups: [""]
    resources: [configmaps, secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [trivet-ca]
    verbs: [get]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [trivet-cluster, trivet-denials]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [trivet-values]
    verbs: [list, watch]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [rolebindings]
    resourceNames: [trivet-login]
    verbs: [get, update]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [roles]
    resourceNames: [trivet-login]
    verbs: [bind]
  # An old node pod whose successor does not fit beside it.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
  # The owner of the ConfigMap.
  - apiGroups: [""]
    resources: [serviceaccounts]
    resourceNames: [trivet-server]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trivet-server
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: trivet-server}
subjects:
  - kind: ServiceAccount
    name: trivet-server
    namespace: {{ .Release.Namespace | quote }}
