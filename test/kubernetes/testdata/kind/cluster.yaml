kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
# The node image's prepare-kubelet knows these two nodes, and connects their pods.
nodes: [{role: control-plane}, {role: worker}]
networking: {disableDefaultCNI: true}
kubeadmConfigPatches:
  # The images of image.sh. A busy machine must not cost the controllers their leases.
  - |
    kind: ClusterConfiguration
    imageRepository: localhost
    etcd: {local: {imageTag: 3.5.16}}
    dns: {imageTag: "1"}
    controllerManager: {extraArgs: {leader-elect: "false"}}
    scheduler: {extraArgs: {leader-elect: "false"}}
  # The defaults need CAP_SYS_RESOURCE.
  - |
    kind: KubeletConfiguration
    oomScoreAdj: 0
    maxOpenFiles: 16384
