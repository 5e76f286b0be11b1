package inventory

import (
	"cmp"
	"path"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	"trivet/fsm"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Declared implements [catalog.Authority].
func (v *Inventory) Declared(w *commandv1.WorkloadRow, pod *commandv1.Pod) (out []*carrierv1.DeclaredContainer) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	key := id{w.GetKind(), w.GetNamespace(), fsm.ObjectName(w)}
	if pod != nil {
		key = id{catalog.Pod, w.GetNamespace(), pod.GetName()}
	}
	o := v.graph.objects[key]
	if o == nil {
		return nil
	}
	if o.templateFrom != nil {
		o = cmp.Or(v.graph.objects[*o.templateFrom], o)
	}
	for _, c := range o.declared {
		out = append(out, proto.CloneOf(c))
	}
	return out
}

// declare describes a container of a pod or template. It names ConfigMaps and Secrets
// without reading them, which the servers may not do.
func declare(meta *metav1.ObjectMeta, spec *corev1.PodSpec, c *corev1.Container) *carrierv1.DeclaredContainer {
	out := &carrierv1.DeclaredContainer{Name: c.Name}
	for _, from := range c.EnvFrom {
		v := &carrierv1.DeclaredVariable{Name: from.Prefix}
		if ref := from.ConfigMapRef; ref != nil {
			v.Source, v.Optional = &carrierv1.DeclaredVariable_ConfigMap{ConfigMap: ref.Name}, ptr.Deref(ref.Optional, false)
		} else if ref := from.SecretRef; ref != nil {
			v.Source, v.Optional = &carrierv1.DeclaredVariable_Secret{Secret: ref.Name}, ptr.Deref(ref.Optional, false)
		}
		out.Variables = append(out.Variables, v)
	}
	for _, env := range c.Env {
		v := &carrierv1.DeclaredVariable{Name: env.Name}
		switch from := env.ValueFrom; {
		case from == nil:
			v.Source = &carrierv1.DeclaredVariable_Value{Value: env.Value}
		case from.ConfigMapKeyRef != nil:
			ref := from.ConfigMapKeyRef
			v.Source, v.Key, v.Optional = &carrierv1.DeclaredVariable_ConfigMap{ConfigMap: ref.Name}, ref.Key, ptr.Deref(ref.Optional, false)
		case from.SecretKeyRef != nil:
			ref := from.SecretKeyRef
			v.Source, v.Key, v.Optional = &carrierv1.DeclaredVariable_Secret{Secret: ref.Name}, ref.Key, ptr.Deref(ref.Optional, false)
		case from.FieldRef != nil:
			setField(v, from.FieldRef.FieldPath, meta, spec)
		case from.ResourceFieldRef != nil:
			setResource(v, from.ResourceFieldRef, c, spec)
		default:
			v.Source = &carrierv1.DeclaredVariable_Field{Field: "valueFrom"}
		}
		out.Variables = append(out.Variables, v)
	}
	for _, m := range c.VolumeMounts {
		out.Volumes = append(out.Volumes, declareVolume(m, meta, spec, c))
	}
	return out
}

// declareVolume describes the content of a volume, as far as it exists without a pod.
func declareVolume(m corev1.VolumeMount, meta *metav1.ObjectMeta, spec *corev1.PodSpec, c *corev1.Container) *carrierv1.DeclaredVolume {
	out := &carrierv1.DeclaredVolume{Path: path.Join("/", m.MountPath), SubPath: m.SubPath}
	projections, needsPod := listProjections(m, spec)
	if needsPod != "" {
		out.Files = append(out.Files, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: needsPod}})
	}
	addKeys := func(from *carrierv1.DeclaredVariable, items []corev1.KeyToPath, optional *bool) {
		if len(items) == 0 {
			items = []corev1.KeyToPath{{}} // all keys
		}
		for _, item := range items {
			out.Files = append(out.Files, &carrierv1.DeclaredVariable{Name: item.Path, Key: item.Key, Source: from.GetSource(), Optional: ptr.Deref(optional, false)})
		}
	}
	for _, p := range projections {
		switch {
		case p.ConfigMap != nil:
			addKeys(&carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_ConfigMap{ConfigMap: p.ConfigMap.Name}}, p.ConfigMap.Items, p.ConfigMap.Optional)
		case p.Secret != nil:
			addKeys(&carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Secret{Secret: p.Secret.Name}}, p.Secret.Items, p.Secret.Optional)
		case p.DownwardAPI != nil:
			for _, item := range p.DownwardAPI.Items {
				file := &carrierv1.DeclaredVariable{Name: item.Path}
				if item.FieldRef != nil {
					setField(file, item.FieldRef.FieldPath, meta, spec)
				} else if item.ResourceFieldRef != nil {
					setResource(file, item.ResourceFieldRef, c, spec)
				}
				out.Files = append(out.Files, file)
			}
		default:
			out.Files = append(out.Files, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: "a token or a certificate"}})
		}
	}
	return out
}

// listProjections returns the sources of a volume, or what keeps it from existing without a pod.
func listProjections(m corev1.VolumeMount, spec *corev1.PodSpec) (_ []corev1.VolumeProjection, needsPod string) {
	var v corev1.Volume
	if i := slices.IndexFunc(spec.Volumes, func(v corev1.Volume) bool { return v.Name == m.Name }); i >= 0 {
		v = spec.Volumes[i]
	}
	mounts := func(c corev1.Container) bool {
		return slices.ContainsFunc(c.VolumeMounts, func(other corev1.VolumeMount) bool { return other.Name == m.Name })
	}
	var p corev1.VolumeProjection
	switch {
	case m.SubPathExpr != "":
		return nil, "subPathExpr"
	case v.Projected != nil:
		return v.Projected.Sources, ""
	case v.ConfigMap != nil:
		p.ConfigMap = &corev1.ConfigMapProjection{LocalObjectReference: v.ConfigMap.LocalObjectReference, Items: v.ConfigMap.Items, Optional: v.ConfigMap.Optional}
	case v.Secret != nil:
		p.Secret = &corev1.SecretProjection{Items: v.Secret.Items, Optional: v.Secret.Optional}
		p.Secret.Name = v.Secret.SecretName
	case v.DownwardAPI != nil:
		p.DownwardAPI = &corev1.DownwardAPIProjection{Items: v.DownwardAPI.Items}
	case v.EmptyDir == nil:
		return nil, "storage"
	case slices.ContainsFunc(spec.InitContainers, mounts):
		return nil, "filled by an init container"
	default:
		return nil, ""
	}
	return []corev1.VolumeProjection{p}, ""
}

// setField sets v to a field of the downward API, if the metadata or the spec has it.
func setField(v *carrierv1.DeclaredVariable, field string, meta *metav1.ObjectMeta, spec *corev1.PodSpec) {
	var value string
	name, key, isMap := strings.Cut(strings.TrimSuffix(field, "']"), "['")
	switch name {
	case "metadata.name":
		value = meta.Name
	case "metadata.namespace":
		value = meta.Namespace
	case "metadata.uid":
		value = string(meta.UID)
	case "metadata.labels":
		value = meta.Labels[key]
	case "metadata.annotations":
		value = meta.Annotations[key]
	case "spec.serviceAccountName":
		value = cmp.Or(spec.ServiceAccountName, "default")
	}
	if value == "" && !isMap {
		v.Source = &carrierv1.DeclaredVariable_Field{Field: field}
		return
	}
	v.Source = &carrierv1.DeclaredVariable_Value{Value: strings.ReplaceAll(value, "$", "$$")}
}

// setResource sets v to a request or limit, rounded up as the kubelet does. A missing
// limit is unknown, because it stands for the capacity of the node.
func setResource(v *carrierv1.DeclaredVariable, ref *corev1.ResourceFieldSelector, c *corev1.Container, spec *corev1.PodSpec) {
	resources := c.Resources
	for _, other := range spec.Containers {
		if other.Name == ref.ContainerName {
			resources = other.Resources
		}
	}
	list, name, _ := strings.Cut(ref.Resource, ".")
	amount, found := resources.Limits[corev1.ResourceName(name)]
	if request, ok := resources.Requests[corev1.ResourceName(name)]; ok && list == "requests" {
		amount = request
	}
	if !found && list == "limits" {
		v.Source = &carrierv1.DeclaredVariable_Field{Field: ref.Resource}
		return
	}
	divisor := cmp.Or(ref.Divisor.MilliValue(), 1000)
	v.Source = &carrierv1.DeclaredVariable_Value{Value: strconv.FormatInt((amount.MilliValue()+divisor-1)/divisor, 10)}
}
