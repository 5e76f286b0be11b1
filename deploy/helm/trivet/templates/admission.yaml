{{- /* RBAC cannot limit the content or the number of objects, so these policies do. */ -}}
{{- define "trivet.rightComesFromTrivet" -}}
# The ClusterRole trivet-login does not pass this check, because it names no object.
# Kubelets and others who have the right from elsewhere keep all of it.
- name: right-comes-from-trivet
  expression: >-
    !authorizer.group('certificates.k8s.io').resource('certificatesigningrequests').name('any').check('create').allowed()
{{- end -}}
# A login is a signing request. No quota applies to those, and each can take 1.5 MiB of etcd.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: trivet-login
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [certificates.k8s.io], apiVersions: [v1], resources: [certificatesigningrequests], operations: [CREATE]}
  matchConditions:
    {{- include "trivet.rightComesFromTrivet" $ | nindent 4 }}
  variables:
    # Whoever controls a namespace can create ServiceAccounts, so those count as one user.
    - name: owner
      expression: >-
        request.userInfo.username.startsWith('system:serviceaccount:')
        ? 'system:serviceaccounts:' + request.userInfo.username.split(':')[2]
        : request.userInfo.username.replace('/', '_').replace('%', '_')
  validations:
    - expression: object.spec.signerName == 'trivet.dev/user'
      message: the signer must be trivet.dev/user
    # Names are unique, so an owner can have 64 requests at once. The servers delete each after 10 s.
    - expression: >-
        object.metadata.name.matches('^trivet-([1-5]?[0-9]|6[0-3])-') &&
        object.metadata.name.split('-', 3)[2] == variables.owner
      messageExpression: "'the name must be trivet-N-' + variables.owner + ', with N from 0 to 63'"
    - expression: "!has(object.metadata.finalizers) && !has(object.metadata.ownerReferences)"
      message: only trivet may decide when the request is deleted
    # The request is in base64. Formatting also counts managedFields, which a client can supply.
    - expression: >-
        size(object.spec.request) <= 2400 &&
        size('%s'.format([object.metadata])) <= 1024 + size(object.metadata.name)
      message: the request or its metadata is too large
---
# The API server validates a request before it asks a validating policy, and that takes minutes with
# a huge RSA key or very many invalid fields. Only mutating admission comes earlier, and it has no policies
# before Kubernetes 1.36. So this webhook matches only large requests, which fail because nothing serves it.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: trivet-login
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
webhooks:
  - name: request-too-large.trivet.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    timeoutSeconds: 1
    clientConfig:
      service: {namespace: {{ .Release.Namespace | quote }}, name: trivet-refuses-large-requests}
    rules:
      - {apiGroups: [certificates.k8s.io], apiVersions: [v1], resources: [certificatesigningrequests], operations: [CREATE]}
    matchConditions:
      # Formatting takes time in proportion to size times depth, and only fieldsV1 can be deep.
      # A loop takes quadratic time, so each follows a check of its length.
      - name: too-large
        expression: >-
          (has(object.spec.request) && size(object.spec.request) > 2400) ||
          (has(object.spec.usages) && size(object.spec.usages) > 8) ||
          (has(object.metadata.managedFields) && (size(object.metadata.managedFields) > 4 ||
            object.metadata.managedFields.exists(m, has(m.fieldsV1) && (size(m.fieldsV1) > 8 ||
              m.fieldsV1.exists(a, size(m.fieldsV1[a]) > 16 ||
                m.fieldsV1[a].exists(b, size(m.fieldsV1[a][b]) > 16 ||
                  m.fieldsV1[a][b].exists(c, size(m.fieldsV1[a][b][c]) > 0))))))
          ? true : size('%s'.format([object.metadata])) > 8192)
      {{- include "trivet.rightComesFromTrivet" $ | nindent 6 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: trivet-server
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [certificates.k8s.io]
        apiVersions: [v1]
        resources: [certificatesigningrequests, certificatesigningrequests/approval, certificatesigningrequests/status]
        operations: [UPDATE, DELETE]
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps, secrets], operations: [CREATE]}
  matchConditions:
    - name: server
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:trivet-server'
  validations:
    - expression: >-
        request.operation == 'CREATE'
        ? object.metadata.name in ['trivet-ca', 'trivet-cluster', 'trivet-denials']
        : oldObject.spec.signerName == 'trivet.dev/user'
      message: trivet's servers may change only their own objects
{{- range list "trivet-login" "trivet-server" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ . }}
  labels:
    {{- include "trivet.labels" $ | nindent 4 }}
spec:
  policyName: {{ . }}
  validationActions: [Deny]
{{- end }}
