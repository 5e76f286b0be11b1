//go:build linux

package inventory

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	"trivet/fsm"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Declared implements [catalog.Authority].
func (v *Inventory) Declared(w *commandv1.WorkloadRow, pod *commandv1.Pod) []*carrierv1.DeclaredContainer {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if o := v.graph.findSpec(w, pod); o != nil {
		return o.declared
	}
	return nil
}

// findSpec returns the object of pod or, if pod is nil, the one with the template of w. It may return nil.
func (g *graph) findSpec(w *commandv1.WorkloadRow, pod *commandv1.Pod) *object {
	key := id{kind: w.GetKind(), namespace: w.GetNamespace(), name: fsm.ObjectName(w)}
	if pod != nil {
		key = id{kind: catalog.Pod, namespace: w.GetNamespace(), name: pod.GetName()}
	}
	o := g.objects[key]
	if o != nil && o.templateFrom != nil {
		return cmp.Or(g.objects[*o.templateFrom], o)
	}
	return o
}

// setContainers converts the containers of a pod or template, and declares the containers that have not
// been created.
func (o *object) setContainers(meta *metav1.ObjectMeta, spec *corev1.PodSpec, created sets.Set[string]) {
	o.containers, o.serviceLinks = toContainers(spec), ptr.Deref(spec.EnableServiceLinks, corev1.DefaultEnableServiceLinks)
	d := declarer{meta: meta, spec: spec, isTemplate: o.kind != catalog.Pod}
	for _, c := range servingContainers(spec) {
		if !created.Has(c.Name) {
			o.declared = append(o.declared, d.declare(&c))
		}
	}
}

// declareCompletionIndex adds the variable that Kubernetes gives each pod of an indexed Job.
func (o *object) declareCompletionIndex() {
	const name = "JOB_COMPLETION_INDEX"
	for _, c := range o.declared {
		if !slices.ContainsFunc(c.GetVariables(), func(v *carrierv1.DeclaredVariable) bool { return v.GetName() == name }) {
			source := &carrierv1.DeclaredVariable_Field{Field: "the index of a pod"}
			c.Variables = append(c.Variables, &carrierv1.DeclaredVariable{Name: name, Source: source})
		}
	}
}

// A declarer describes the containers of a pod or template. It names ConfigMaps and Secrets
// without reading them, which the servers may not do.
type declarer struct {
	meta *metav1.ObjectMeta
	spec *corev1.PodSpec
	// isTemplate means that controllers and admission may still add labels, annotations and resources.
	isTemplate bool
}

func (d declarer) declare(c *corev1.Container) *carrierv1.DeclaredContainer {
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
			v.Source = &carrierv1.DeclaredVariable_ConfigMap{ConfigMap: ref.Name}
			v.Key, v.Optional = ref.Key, ptr.Deref(ref.Optional, false)
		case from.SecretKeyRef != nil:
			ref := from.SecretKeyRef
			v.Source = &carrierv1.DeclaredVariable_Secret{Secret: ref.Name}
			v.Key, v.Optional = ref.Key, ptr.Deref(ref.Optional, false)
		case from.FieldRef != nil:
			d.setField(v, from.FieldRef.FieldPath)
		case from.ResourceFieldRef != nil:
			d.setResource(v, from.ResourceFieldRef, cmp.Or(from.ResourceFieldRef.ContainerName, c.Name))
		default:
			v.Source = &carrierv1.DeclaredVariable_Field{Field: "valueFrom"}
		}
		out.Variables = append(out.Variables, v)
	}
	for _, m := range c.VolumeMounts {
		out.Volumes = append(out.Volumes, &carrierv1.DeclaredVolume{Path: mountPath(m), SubPath: m.SubPath, Files: d.listFiles(m)})
	}
	return out
}

// listFiles describes the content of a volume, as far as it exists without a pod.
func (d declarer) listFiles(m corev1.VolumeMount) (files []*carrierv1.DeclaredVariable) {
	projections, needsPod := d.listProjections(m)
	if needsPod != "" {
		files = append(files, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: needsPod}})
	}
	addKeys := func(from *carrierv1.DeclaredVariable, items []corev1.KeyToPath, optional *bool) {
		if len(items) == 0 {
			items = []corev1.KeyToPath{{}} // all keys
		}
		for _, item := range items {
			files = append(files, &carrierv1.DeclaredVariable{
				Name:     item.Path,
				Key:      item.Key,
				Source:   from.GetSource(),
				Optional: ptr.Deref(optional, false),
			})
		}
	}
	for _, p := range projections {
		switch {
		case p.ConfigMap != nil:
			from := &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_ConfigMap{ConfigMap: p.ConfigMap.Name}}
			addKeys(from, p.ConfigMap.Items, p.ConfigMap.Optional)
		case p.Secret != nil:
			from := &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Secret{Secret: p.Secret.Name}}
			addKeys(from, p.Secret.Items, p.Secret.Optional)
		case p.DownwardAPI != nil:
			for _, item := range p.DownwardAPI.Items {
				files = append(files, d.describeDownwardFile(item))
			}
		default:
			files = append(files, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: "a token or a certificate"}})
		}
	}
	return files
}

// describeDownwardFile describes a file of the downward API.
func (d declarer) describeDownwardFile(item corev1.DownwardAPIVolumeFile) *carrierv1.DeclaredVariable {
	file := &carrierv1.DeclaredVariable{Name: item.Path}
	if item.FieldRef != nil {
		d.setField(file, item.FieldRef.FieldPath)
	} else if item.ResourceFieldRef != nil {
		d.setResource(file, item.ResourceFieldRef, item.ResourceFieldRef.ContainerName)
	}
	return file
}

// listProjections returns the sources of a volume, or the reason that it cannot exist without a pod.
func (d declarer) listProjections(m corev1.VolumeMount) (_ []corev1.VolumeProjection, needsPod string) {
	var p corev1.VolumeProjection
	switch v := findVolume(d.spec, m.Name); {
	case m.SubPathExpr != "":
		return nil, "subPathExpr" // which only the kubelet can expand
	case v == nil:
		return nil, "storage" // a StatefulSet's claim
	case v.Projected != nil:
		return v.Projected.Sources, ""
	case v.ConfigMap != nil:
		p.ConfigMap = &corev1.ConfigMapProjection{
			LocalObjectReference: v.ConfigMap.LocalObjectReference,
			Items:                v.ConfigMap.Items,
			Optional:             v.ConfigMap.Optional,
		}
	case v.Secret != nil:
		p.Secret = &corev1.SecretProjection{Items: v.Secret.Items, Optional: v.Secret.Optional}
		p.Secret.Name = v.Secret.SecretName
	case v.DownwardAPI != nil:
		p.DownwardAPI = &corev1.DownwardAPIProjection{Items: v.DownwardAPI.Items}
	case v.EmptyDir == nil:
		return nil, "storage"
	case d.isMountedByInit(m.Name):
		return nil, "filled by an init container"
	default:
		return nil, ""
	}
	return []corev1.VolumeProjection{p}, ""
}

func (d declarer) isMountedByInit(volume string) bool {
	return slices.ContainsFunc(d.spec.InitContainers, func(c corev1.Container) bool {
		return slices.ContainsFunc(c.VolumeMounts, func(m corev1.VolumeMount) bool { return m.Name == volume })
	})
}

func (d declarer) findResources(container string) corev1.ResourceRequirements {
	for _, c := range slices.Concat(d.spec.Containers, d.spec.InitContainers) {
		if c.Name == container {
			return c.Resources
		}
	}
	return corev1.ResourceRequirements{}
}

// setField sets v to a field of the downward API, if the metadata or the spec has it.
func (d declarer) setField(v *carrierv1.DeclaredVariable, field string) {
	var value string
	var isSet bool
	name, key, isMap := strings.Cut(strings.TrimSuffix(field, "']"), "['")
	switch name {
	case "metadata.name":
		value = d.meta.Name
	case "metadata.namespace":
		value = d.meta.Namespace
	case "metadata.uid":
		value = string(d.meta.UID)
	case "metadata.labels":
		value, isSet = d.meta.Labels[key]
	case "metadata.annotations":
		value, isSet = d.meta.Annotations[key]
	case "spec.serviceAccountName":
		value = cmp.Or(d.spec.ServiceAccountName, "default") // the API server copies the deprecated field to this one
	}
	// A label or an annotation that a pod lacks is empty.
	mayBeEmpty := isSet || (isMap && !d.isTemplate)
	if value == "" && !mayBeEmpty {
		v.Source = &carrierv1.DeclaredVariable_Field{Field: field}
		return
	}
	// Escape "$", so that the value is not expanded as a reference to another variable.
	v.Source = &carrierv1.DeclaredVariable_Value{Value: strings.ReplaceAll(value, "$", "$$")}
}

// setResource sets v to a request or limit of a container, rounded up as the kubelet does.
func (d declarer) setResource(v *carrierv1.DeclaredVariable, ref *corev1.ResourceFieldSelector, container string) {
	resources := d.findResources(container)
	list, text, _ := strings.Cut(ref.Resource, ".")
	name := corev1.ResourceName(text)
	amount, hasLimit := resources.Limits[name]
	known := !amount.IsZero() // no limit stands for the capacity of the node
	if list == "requests" {
		request, hasRequest := resources.Requests[name]
		if hasRequest {
			amount = request
		}
		known = hasRequest || hasLimit || !d.isTemplate // a LimitRange may have a default
	}
	if !known {
		v.Source = &carrierv1.DeclaredVariable_Field{Field: ref.Resource}
		return
	}
	dividend, divisor := amount.Value(), cmp.Or(ref.Divisor.Value(), 1)
	if name == corev1.ResourceCPU {
		dividend, divisor = amount.MilliValue(), cmp.Or(ref.Divisor.MilliValue(), 1000)
	}
	v.Source = &carrierv1.DeclaredVariable_Value{Value: strconv.FormatInt((dividend+divisor-1)/divisor, 10)}
}
