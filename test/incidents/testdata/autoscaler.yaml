apiVersion: v1
kind: Service
metadata: {name: metrics}
spec:
  selector: {app: nginx}
  ports: [{port: 443}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.external.metrics.k8s.io}
spec:
  group: external.metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  service: {namespace: autoscaler, name: metrics}
  insecureSkipTLSVerify: true
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: httpbin}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: httpbin}
  maxReplicas: 3
  metrics:
  - type: External
    external: {metric: {name: requests}, target: {type: AverageValue, averageValue: 3}}
  behavior: {scaleDown: {stabilizationWindowSeconds: 20}}
