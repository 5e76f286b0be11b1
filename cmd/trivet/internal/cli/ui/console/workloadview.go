// This file finds the workloads that the console's pages are about.

package console

import (
	"slices"
	"strings"

	"trivet/internal/output/nodeview"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// A Workload is a workload of the cluster's catalog.
type Workload struct {
	*operatorv1.Workload
	// Ref is the name, or KIND/NAME if the name is ambiguous in the namespace.
	Ref string
	// IsUnknown is set if the readiness of the pods is only the last that was heard of.
	IsUnknown bool
}

// IsCutOff reports whether a pod is on a node that is not connected. With an empty name, it asks about any pod.
func (w *Workload) IsCutOff(pod string) bool {
	return slices.ContainsFunc(w.GetUnserved().GetPods(), func(p *operatorv1.UnservedPod) bool {
		return p.GetDisconnected() && (pod == "" || pod == p.GetName())
	})
}

// NoteStale adds the note of "trivet list" to the page's notice, if a node of w is not connected. w may be nil.
func (w *Workload) NoteStale(r *Request) {
	if w != nil && w.IsCutOff("") {
		r.NoteStale(w.GetName() + ": " + nodeview.DescribeUnserved(w.GetUnserved()))
	}
}

// HasName reports whether ref selects w. An intercept names an ambiguous workload as NAME:KIND.
func (w *Workload) HasName(ref string) bool {
	return ref == w.GetName() || ref == w.qualifyName() || ref == w.GetName()+":"+strings.ToLower(w.GetKind())
}

// ListWorkloads returns the workloads that the user may see in a namespace, or in all if it is empty.
func ListWorkloads(r *Request, namespace string) ([]*Workload, error) { return list(r, namespace, "") }

// FindWorkload returns the workload that the path values "namespace" and "name" select, with its pods.
// It calls [Workload.NoteStale].
func FindWorkload(r *Request) (*Workload, error) {
	namespace, ref := r.PathValue("namespace"), r.PathValue("name")
	r.Title = ref
	workloads, err := list(r, namespace, ObjectName(ref))
	if err != nil {
		return nil, err
	}
	for _, w := range workloads {
		if w.HasName(ref) {
			w.NoteStale(r)
			return w, nil
		}
	}
	return nil, NotFoundf("namespace %q has no workload %q", namespace, ref).WithHint("it may have been deleted; see the Workloads page")
}

func list(r *Request, namespace, name string) ([]*Workload, error) {
	api := operatorsvc.NewOperatorClient(r.Pool)
	all, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Workload, string, uint64, error) {
		resp, err := api.ListWorkloads(r.Context(), &operatorv1.ListWorkloadsRequest{Namespace: namespace, Name: name, Page: p})
		return resp.GetWorkloads(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	byName := map[[2]string]*Workload{}
	return render.Map(all, func(m *operatorv1.Workload) *Workload {
		w, key := &Workload{Workload: m, Ref: m.GetName()}, [2]string{m.GetNamespace(), m.GetName()}
		// On Kubernetes, the servers learn of readiness without the node.
		w.IsUnknown = r.IsOutage() || (r.Kubernetes == nil && w.IsCutOff(""))
		if other := byName[key]; other != nil {
			w.Ref, other.Ref = w.qualifyName(), other.qualifyName()
		}
		byName[key] = w
		return w
	}), err
}

func (w *Workload) qualifyName() string { return strings.ToLower(w.GetKind()) + "/" + w.GetName() }
