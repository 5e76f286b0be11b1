{{/*
These templates adapt the chart to the cluster; see "The chart" in docs/design/access.md.
Under "helm template" and Argo CD, lookup returns nothing, and only the values decide.
*/}}

{{/* Converts a Kubernetes quantity to a number. */}}
{{- define "trivet.quantity" -}}
{{- $text := toJson . | trimAll "\"" }}
{{- $suffix := regexFind "[A-Za-z]*$" $text }}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (trimSuffix $suffix $text) (get $units $suffix) }}
{{- end }}

{{/* Takes a list of a pod's spec and a resource. Returns what the scheduler reserves. */}}
{{- define "trivet.podRequest" -}}
{{- $spec := index . 0 }}
{{- $resource := index . 1 }}
{{- $running := 0 }}
{{- $peak := include "trivet.quantity" (dig "resources" "requests" $resource 0 $spec) }}
{{- $initContainers := $spec.initContainers | default list }}
{{- range $i, $container := concat $initContainers $spec.containers }}
  {{- $total := addf $running (include "trivet.quantity" (dig "resources" "requests" $resource 0 $container)) }}
  {{- $peak = maxf $peak $total }}
  {{- if or (ge $i (len $initContainers)) $container.restartPolicy }}
    {{- $running = $total }}
  {{- end }}
{{- end }}
{{- addf $peak (include "trivet.quantity" (dig "overhead" $resource 0 $spec)) }}
{{- end }}

{{/* Takes a list of a node and a nodeSelector. Returns "true" if trivet's pods are meant for the node. */}}
{{- define "trivet.selects" -}}
{{- $labels := (index . 0).metadata.labels | default dict }}
{{- $selected := true }}
{{- range $key, $value := index . 1 }}
  {{- $selected = and $selected (eq (get $labels $key) $value) }}
{{- end }}
{{- range include "trivet.supportedNodes" . | fromYamlArray }}
  {{- $selected = and $selected (eq (has (get $labels .key) .values) (eq .operator "In")) }}
{{- end }}
{{- if $selected }}true{{ end }}
{{- end }}

{{/*
Sets .cluster in the root context. Its lists have the names of nodes:
  down          not ready or unreachable
  otherRuntime  without containerd
  full          at the limit of pods
  packed        without the CPU or memory that a node pod requests, or node.packedNodes
*/}}
{{- define "trivet.survey" -}}
{{- if not (hasKey . "cluster") }}
{{- $nodes := (lookup "v1" "Node" "" "").items | default list }}
{{- $cluster := dict "visible" (not (empty $nodes)) "serverNodes" 0 "down" list "otherRuntime" list "full" list "packed" list }}
{{- /* Some nested clusters cannot grant SYS_RESOURCE, so it is left out if no node is old enough to need it. */}}
{{- $_ := set $cluster "mayLockMemory" (empty $nodes) }}
{{- $downTaints := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}

{{- /* lookup has no pages, so all pods of a large cluster would burden its API server. */}}
{{- $podsByNode := dict }}
{{- if le (len $nodes) 300 }}
  {{- range (lookup "v1" "Pod" "" "").items }}
    {{- $isOwn := and (eq .metadata.namespace $.Release.Namespace) (eq (.spec.serviceAccountName | default "") "trivet-node") }}
    {{- if and .spec.nodeName (not $isOwn) (not (has .status.phase (list "Succeeded" "Failed"))) }}
      {{- $_ := set $podsByNode .spec.nodeName (append (get $podsByNode .spec.nodeName | default list) .spec) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $selected := 0 }}
{{- $runtime := "" }}
{{- range $node := $nodes }}
  {{- $isDown := false }}
  {{- $takesServers := include "trivet.selects" (list $node $.Values.server.nodeSelector) }}
  {{- range $taint := $node.spec.taints }}
    {{- $isDown = or $isDown (has $taint.key $downTaints) }}
    {{- /* Kubernetes's own taints, such as that of a cordon, will pass. */}}
    {{- $tolerated := or (hasPrefix "node.kubernetes.io/" $taint.key) (eq $taint.effect "PreferNoSchedule") }}
    {{- range $.Values.server.tolerations }}
      {{- $tolerated = or $tolerated (eq (.key | default $taint.key) $taint.key) }}
    {{- end }}
    {{- $takesServers = and $takesServers $tolerated }}
  {{- end }}
  {{- if $takesServers }}
    {{- $_ := set $cluster "serverNodes" (add1 $cluster.serverNodes) }}
  {{- end }}
  {{- if hasPrefix "Talos" (dig "status" "nodeInfo" "osImage" "" $node) }}
    {{- $_ := set $cluster "defaultPodSecurity" "baseline" }}
  {{- end }}

  {{- $isExcluded := eq (dig "metadata" "labels" "trivet.dev/exclude" "" $node) "true" }}
  {{- if and (not $isExcluded) (include "trivet.selects" (list $node $.Values.node.nodeSelector)) }}
    {{- $selected = add1 $selected }}
    {{- if regexMatch `^([0-4]|5\.([0-9]|10))\.` (dig "status" "nodeInfo" "kernelVersion" "" $node) }}
      {{- $_ := set $cluster "mayLockMemory" true }}
    {{- end }}
    {{- $version := dig "status" "nodeInfo" "containerRuntimeVersion" "" $node }}
    {{- $pods := get $podsByNode $node.metadata.name | default list }}
    {{- $state := "" }}
    {{- if and $version (not (hasPrefix "containerd:" $version)) }}
      {{- $state = "otherRuntime" }}
      {{- $runtime = $version }}
    {{- else if $isDown }}
      {{- $state = "down" }}
    {{- else if ge (len $pods) (include "trivet.quantity" (dig "status" "allocatable" "pods" 0 $node) | float64 | int) }}
      {{- $state = "full" }}
    {{- else }}
      {{- range $resource := list "cpu" "memory" }}
        {{- $needed := include "trivet.quantity" (dig "requests" $resource 0 ($.Values.node.resources | default dict)) }}
        {{- $free := include "trivet.quantity" (dig "status" "allocatable" $resource 0 $node) }}
        {{- range $pods }}
          {{- $free = subf $free (include "trivet.podRequest" (list . $resource)) }}
        {{- end }}
        {{- if lt (float64 $free) (float64 $needed) }}
          {{- $state = "packed" }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- with $state }}
      {{- $_ := set $cluster . (append (get $cluster .) $node.metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and $runtime (eq (len $cluster.otherRuntime) $selected) }}
  {{- fail (printf "trivet works only on nodes with containerd, not with CRI-O or Docker's runtime. This cluster's nodes run %s" $runtime) }}
{{- end }}

{{- /* A value other than "auto" replaces what was found. */}}
{{- range $key, $value := dict "mayLockMemory" .Values.node.sysResource "packed" .Values.node.packedNodes }}
  {{- if or (kindIs "bool" $value) (kindIs "slice" $value) }}
    {{- $_ := set $cluster $key $value }}
  {{- end }}
{{- end }}
{{- $_ := set . "cluster" $cluster }}
{{- end }}
{{- end }}

{{/*
Fails if a node without containerd would get a node pod. It asks for a label, which ends with its node.
Leaving the node out by name would also leave out its replacement.
*/}}
{{- define "trivet.checkRuntimes" -}}
{{- /* The chart does not evaluate an affinity, which may leave them out already. */}}
{{- $affinity := dig "nodeAffinity" "requiredDuringSchedulingIgnoredDuringExecution" nil (.Values.node.affinity | default dict) }}
{{- if and .cluster.otherRuntime (not $affinity) }}
  {{- fail (printf "trivet needs containerd, which some nodes lack. Leave them out, and then repeat your command:\n  kubectl label nodes %s trivet.dev/exclude=true" (join " " .cluster.otherRuntime)) }}
{{- end }}
{{- end }}

{{/*
Fails if Pod Security would refuse the node pods. The API does not reveal a cluster's default level,
so the guide tells every user to label the namespace.
*/}}
{{- define "trivet.checkPodSecurity" -}}
{{- $label := "pod-security.kubernetes.io/enforce" }}
{{- $namespace := lookup "v1" "Namespace" "" .Release.Namespace }}
{{- $level := dig "metadata" "labels" $label (.cluster.defaultPodSecurity | default "privileged") $namespace }}
{{- if ne $level "privileged" }}
  {{- $create := ternary (printf "kubectl create namespace %s && " .Release.Namespace) "" (empty $namespace) }}
  {{- fail (printf "the Pod Security level %s refuses trivet's node pods. Run this, and then repeat your command:\n  %skubectl label namespace %s %s=privileged --overwrite" $level $create .Release.Namespace $label) }}
{{- end }}
{{- end }}

{{/* Fails if the servers would wait for volumes forever, or if Kubernetes would refuse to change them. */}}
{{- define "trivet.checkStorage" -}}
{{- $namespace := .Release.Namespace }}
{{- $storage := .Values.server.storage }}
{{- $classes := list }}
{{- $defaults := list }}
{{- range (lookup "storage.k8s.io/v1" "StorageClass" "" "").items }}
  {{- $classes = append $classes .metadata.name }}
  {{- $annotations := .metadata.annotations | default dict }}
  {{- if has "true" (values (pick $annotations "storageclass.kubernetes.io/is-default-class" "storageclass.beta.kubernetes.io/is-default-class")) }}
    {{- $defaults = append $defaults .metadata.name }}
  {{- end }}
{{- end }}

{{- /* A claim keeps its class, also after "helm uninstall". Kubernetes gives one without a class the default. */}}
{{- $usable := ternary (append $defaults "") (list $storage.className) (empty $storage.className) }}
{{- $bound := 0 }}
{{- $stale := list }}
{{- $other := "" }}
{{- range until (int .Values.server.replicas) }}
  {{- with lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-traffic-manager-%d" .) }}
    {{- if .spec.volumeName }}
      {{- $bound = add1 $bound }}
      {{- $size := dig "resources" "requests" "storage" $storage.size .spec }}
      {{- $class := .spec.storageClassName | default "" }}
      {{- $isSmaller := lt (include "trivet.quantity" $size | float64) (include "trivet.quantity" $storage.size | float64) }}
      {{- if and $storage.enabled (or $isSmaller (ne $class ($storage.className | default $class))) }}
        {{- $other = printf "the claim %s has %v of the class %q" .metadata.name $size $class }}
      {{- end }}
    {{- else if and $storage.enabled (not (has (.spec.storageClassName | default "") $usable)) }}
      {{- $stale = append $stale (print "pvc/" .metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if and $storage.enabled (not (ternary (not (empty $defaults)) (has $storage.className $classes) (empty $storage.className))) }}
  {{- /* Volumes that were made by hand need no StorageClass. */}}
  {{- $volumes := $bound }}
  {{- range (lookup "v1" "PersistentVolume" "" "").items }}
    {{- if and (eq (.spec.storageClassName | default "") $storage.className) (eq .status.phase "Available") }}
      {{- $volumes = add1 $volumes }}
    {{- end }}
  {{- end }}
  {{- if lt $volumes (int .Values.server.replicas) }}
    {{- $repairs := list }}
    {{- range $classes }}
      {{- $repairs = append $repairs (print "--set server.storage.className=" .) }}
    {{- end }}
    {{- $repairs = append $repairs "--set server.storage.enabled=false  # policies and modules are lost if all servers restart at once" }}
    {{- fail (printf "the servers need volumes, but the cluster has no %s. Repeat your command with one of:\n  %s" (ternary "default StorageClass" (print "StorageClass " $storage.className) (empty $storage.className)) (join "\n  " $repairs)) }}
  {{- end }}
{{- end }}

{{- $installed := lookup "apps/v1" "StatefulSet" $namespace "traffic-manager" }}
{{- $changed := false }}
{{- if $installed }}
  {{- $claim := $installed.spec.volumeClaimTemplates | default list | first }}
  {{- $changed = ne $storage.enabled (not (empty $claim)) }}
  {{- if and $claim $storage.enabled }}
    {{- $resized := ne (include "trivet.quantity" $claim.spec.resources.requests.storage) (include "trivet.quantity" $storage.size) }}
    {{- $changed = or $resized (ne ($claim.spec.storageClassName | default "") $storage.className) }}
  {{- end }}
  {{- /* Servers without claims hold their data in their pods, even while none is ready. */}}
  {{- if and $changed (or $bound $installed.status.readyReplicas (not $claim)) }}
    {{- fail "server.storage cannot change once the servers may have data; see \"Small clusters\" in docs/guides/install.md" }}
  {{- end }}
{{- else if $other }}
  {{- fail (printf "server.storage would have no effect, because %s. Set those values, or see \"Small clusters\" in docs/guides/install.md" $other) }}
{{- end }}
{{- if or $changed $stale }}
  {{- /* The servers' pods hold on to the claims, and would get new ones of the old class. */}}
  {{- $objects := ternary $stale (prepend $stale "statefulset/traffic-manager") (empty $installed) }}
  {{- fail (printf "an earlier attempt has left servers or claims that wait for other storage, and have no data. Run this, and then repeat your command:\n  kubectl -n %s delete --cascade=foreground %s" $namespace (join " " $objects)) }}
{{- end }}
{{- end }}

{{/* Fails if a value differs from what the installation is bound to. */}}
{{- define "trivet.checkFixedValues" -}}
{{- /* The cluster's name is the organization of the root CA, which outlives "helm uninstall". Helm cannot parse certificates. */}}
{{- $pem := dig "data" "root.crt" "" (lookup "v1" "Secret" .Release.Namespace "trivet-ca") | b64dec }}
{{- $der := regexReplaceAll `-----.*-----|\s` $pem "" | b64dec }}
{{- $name := regexFind `(?s)\x55\x04\x0a..[-.a-z0-9]+\x31\x17` $der | trimSuffix "\x31\x17" }}
{{- if and $name (ne (substr 5 -1 $name) .Values.clusterName) }}
  {{- fail (printf "clusterName must stay %s, the name in the CA of the Secret trivet-ca" (substr 5 -1 $name)) }}
{{- end }}

{{- /* With another directory, a new node pod would run beside the old one without taking over, and the old rows would stay. */}}
{{- range dig "spec" "template" "spec" "volumes" list (lookup "apps/v1" "DaemonSet" .Release.Namespace "trivet-node") }}
  {{- if and (eq .name "state") (ne (clean .hostPath.path) (clean $.Values.node.stateDir)) }}
    {{- fail (printf "node.stateDir must stay %s. To change it, uninstall trivet and install it again" .hostPath.path) }}
  {{- end }}
{{- end }}
{{- end }}
