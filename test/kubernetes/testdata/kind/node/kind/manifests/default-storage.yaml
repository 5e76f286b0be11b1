# kind applies this. In place of its provisioner, there is a volume for each server.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-1}
spec: {storageClassName: standard, capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /var/volumes/1}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-2}
spec: {storageClassName: standard, capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /var/volumes/2}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-3}
spec: {storageClassName: standard, capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /var/volumes/3}}
