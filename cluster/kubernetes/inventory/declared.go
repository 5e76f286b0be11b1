//go:build linux

package inventory

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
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
	return o.declared
}

// setContainers converts the containers of a pod or template, and declares those that have not
// been created. If they exceed a limit, it sets only o.tooLarge.
func (o *object) setContainers(meta *metav1.ObjectMeta, spec *corev1.PodSpec, created sets.Set[string]) {
	o.tooLarge = checkCounts(spec)
	if o.tooLarge != "" {
		return
	}
	d := newDeclarer(meta, spec)
	for _, c := range servingContainers(spec) {
		if !created.Has(c.Name) {
			o.declared = append(o.declared, d.declare(&c))
		}
	}
	if d.isFull() {
		o.declared, o.tooLarge = nil, fmt.Sprintf("its variables and mounted files take more than %d MiB", maxDeclaredBytes>>20)
		return
	}
	o.tooLarge = checkCount(countSpecEntries(spec), maxSpecEntries, "mounts and arguments or headers of probes")
	if o.tooLarge != "" {
		o.declared = nil
		return
	}
	o.containers = toContainers(spec)
}

// A declarer describes the containers of a pod or template. It names ConfigMaps and Secrets
// without reading them, which the servers may not do. Its results share the files of a volume
// and the value of a field, and are incomplete once they exceed maxDeclaredBytes.
type declarer struct {
	meta      *metav1.ObjectMeta
	spec      *corev1.PodSpec
	size      int // bytes of the results, with each counted as often as it is used
	volumes   map[string]*corev1.Volume
	resources map[string]corev1.ResourceRequirements // by container
	filled    sets.Set[string]                       // the volumes that an init container mounts
	contents  map[string]content                     // by volume
	escaped   map[string]string                      // by value
}

// A content is the files of a volume, and their size in bytes.
type content struct {
	files []*carrierv1.DeclaredVariable
	size  int
}

func newDeclarer(meta *metav1.ObjectMeta, spec *corev1.PodSpec) *declarer {
	d := &declarer{
		meta: meta, spec: spec, volumes: indexVolumes(spec), filled: sets.New[string](),
		resources: map[string]corev1.ResourceRequirements{}, contents: map[string]content{}, escaped: map[string]string{},
	}
	for _, c := range spec.Containers {
		d.resources[c.Name] = c.Resources
	}
	for _, c := range spec.InitContainers {
		d.resources[c.Name] = c.Resources
		for _, m := range c.VolumeMounts {
			d.filled.Insert(m.Name)
		}
	}
	return d
}

func (d *declarer) isFull() bool { return d.size > maxDeclaredBytes }

// add appends v to list, unless the results are too large.
func (d *declarer) add(list []*carrierv1.DeclaredVariable, v *carrierv1.DeclaredVariable) []*carrierv1.DeclaredVariable {
	if d.isFull() {
		return nil
	}
	d.size += proto.Size(v)
	return append(list, v)
}

func (d *declarer) declare(c *corev1.Container) *carrierv1.DeclaredContainer {
	out := &carrierv1.DeclaredContainer{Name: c.Name}
	for _, from := range c.EnvFrom {
		v := &carrierv1.DeclaredVariable{Name: from.Prefix}
		if ref := from.ConfigMapRef; ref != nil {
			v.Source, v.Optional = &carrierv1.DeclaredVariable_ConfigMap{ConfigMap: ref.Name}, ptr.Deref(ref.Optional, false)
		} else if ref := from.SecretRef; ref != nil {
			v.Source, v.Optional = &carrierv1.DeclaredVariable_Secret{Secret: ref.Name}, ptr.Deref(ref.Optional, false)
		}
		out.Variables = d.add(out.Variables, v)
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
			d.setField(v, from.FieldRef.FieldPath)
		case from.ResourceFieldRef != nil:
			setResource(v, from.ResourceFieldRef, d.resources[cmp.Or(from.ResourceFieldRef.ContainerName, c.Name)])
		default:
			v.Source = &carrierv1.DeclaredVariable_Field{Field: "valueFrom"}
		}
		out.Variables = d.add(out.Variables, v)
	}
	for _, m := range c.VolumeMounts {
		out.Volumes = append(out.Volumes, &carrierv1.DeclaredVolume{Path: mountPath(m), SubPath: m.SubPath, Files: d.mount(m)})
	}
	return out
}

// mount returns the files of a volume mount.
func (d *declarer) mount(m corev1.VolumeMount) []*carrierv1.DeclaredVariable {
	if m.SubPathExpr != "" {
		return d.add(nil, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: "subPathExpr"}})
	}
	if c, ok := d.contents[m.Name]; ok {
		d.size += c.size
		return c.files
	}
	before := d.size
	files := slices.Clip(d.listFiles(m.Name))
	d.contents[m.Name] = content{files, d.size - before}
	return files
}

// listFiles describes the content of a volume, as far as it exists without a pod.
func (d *declarer) listFiles(volume string) (files []*carrierv1.DeclaredVariable) {
	projections, needsPod := d.listProjections(volume)
	if needsPod != "" {
		files = d.add(files, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: needsPod}})
	}
	addKeys := func(from *carrierv1.DeclaredVariable, items []corev1.KeyToPath, optional *bool) {
		if len(items) == 0 {
			items = []corev1.KeyToPath{{}} // all keys
		}
		for _, item := range items {
			files = d.add(files, &carrierv1.DeclaredVariable{Name: item.Path, Key: item.Key, Source: from.GetSource(), Optional: ptr.Deref(optional, false)})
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
					d.setField(file, item.FieldRef.FieldPath)
				} else if item.ResourceFieldRef != nil {
					setResource(file, item.ResourceFieldRef, d.resources[item.ResourceFieldRef.ContainerName])
				}
				files = d.add(files, file)
			}
		default:
			files = d.add(files, &carrierv1.DeclaredVariable{Source: &carrierv1.DeclaredVariable_Field{Field: "a token or a certificate"}})
		}
	}
	return files
}

// listProjections returns the sources of a volume, or what keeps it from existing without a pod.
func (d *declarer) listProjections(volume string) (_ []corev1.VolumeProjection, needsPod string) {
	var p corev1.VolumeProjection
	switch v := d.volumes[volume]; {
	case v == nil:
		return nil, "storage" // a StatefulSet's claim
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
	case d.filled.Has(volume):
		return nil, "filled by an init container"
	default:
		return nil, ""
	}
	return []corev1.VolumeProjection{p}, ""
}

// setField sets v to a field of the downward API, if the metadata or the spec has it.
func (d *declarer) setField(v *carrierv1.DeclaredVariable, field string) {
	if d.isFull() {
		return
	}
	var value string
	name, key, isMap := strings.Cut(strings.TrimSuffix(field, "']"), "['")
	switch name {
	case "metadata.name":
		value = d.meta.Name
	case "metadata.namespace":
		value = d.meta.Namespace
	case "metadata.uid":
		value = string(d.meta.UID)
	case "metadata.labels":
		value = d.meta.Labels[key]
	case "metadata.annotations":
		value = d.meta.Annotations[key]
	case "spec.serviceAccountName":
		value = cmp.Or(d.spec.ServiceAccountName, "default")
	}
	if value == "" && !isMap {
		v.Source = &carrierv1.DeclaredVariable_Field{Field: field}
		return
	}
	if _, ok := d.escaped[value]; !ok {
		d.escaped[value] = strings.ReplaceAll(value, "$", "$$")
	}
	v.Source = &carrierv1.DeclaredVariable_Value{Value: d.escaped[value]}
}

// setResource sets v to a request or limit, rounded up as the kubelet does. A missing
// limit is unknown, because it stands for the capacity of the node.
func setResource(v *carrierv1.DeclaredVariable, ref *corev1.ResourceFieldSelector, resources corev1.ResourceRequirements) {
	list, name, _ := strings.Cut(ref.Resource, ".")
	amount, found := resources.Limits[corev1.ResourceName(name)]
	if request, ok := resources.Requests[corev1.ResourceName(name)]; ok && list == "requests" {
		amount = request
	}
	unlimited := !found && list == "limits"
	if unlimited || isHuge(amount) || isHuge(ref.Divisor) {
		v.Source = &carrierv1.DeclaredVariable_Field{Field: ref.Resource}
		return
	}
	divisor := cmp.Or(ref.Divisor.MilliValue(), 1000)
	v.Source = &carrierv1.DeclaredVariable_Value{Value: strconv.FormatInt((amount.MilliValue()+divisor-1)/divisor, 10)}
}

// isHuge reports, in constant time, whether q has far more digits than any real amount. Converting
// such a quantity is costly, and thousands of variables can refer to one.
func isHuge(q resource.Quantity) bool {
	const maxBits, maxScale = 128, 32
	decimal := q.AsDec()
	return decimal.UnscaledBig().BitLen() > maxBits || decimal.Scale() > maxScale || decimal.Scale() < -maxScale
}
