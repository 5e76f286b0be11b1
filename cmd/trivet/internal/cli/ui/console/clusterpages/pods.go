package clusterpages

import (
	"cmp"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/kube/kubeaccess"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// maxEvents is the number of events that a workload's page shows.
const maxEvents = 30

type podsView struct {
	*console.Workload
	List      console.List[*operatorv1.Pod]
	Events    []event // newest first
	EventsErr error
	// Truncated is set if the namespace has more events than were searched.
	Truncated bool
}

type event struct {
	corev1.Event
	Last time.Time
}

func loadPods(r *console.Request) (any, error) {
	w, err := console.FindWorkload(r)
	if err != nil {
		return nil, err
	}
	v := &podsView{Workload: w, List: console.Paginate(r, w.GetPodDetails(), func(p *operatorv1.Pod) string {
		return render.JoinFields(p.GetName(), p.GetNode(), p.GetIp(), p.GetState())
	})}
	if r.Kubernetes == nil {
		return v, nil
	}
	all, err := r.Kubernetes.ListEvents(r.Context(), w.GetNamespace())
	v.Events, v.EventsErr, v.Truncated = selectEvents(w.Workload, all), err, len(all) == kubeaccess.MaxEvents
	return v, nil
}

// selectEvents returns the newest events about a workload, its pods and its ReplicaSets.
func selectEvents(w *operatorv1.Workload, all []corev1.Event) (events []event) {
	pods := make(map[string]bool)
	for _, p := range w.GetPodDetails() {
		pods[p.GetName()] = true
	}
	for _, e := range all {
		kind, name := e.InvolvedObject.Kind, e.InvolvedObject.Name
		// A ReplicaSet has the name of its owner and a hash.
		hash, prefixed := strings.CutPrefix(name, w.GetName()+"-")
		isReplicaSet := kind == "ReplicaSet" && prefixed && !strings.Contains(hash, "-")
		if isReplicaSet || (kind == "Pod" && pods[name]) || (kind == w.GetKind() && name == w.GetName()) {
			events = append(events, event{e, cmp.Or(e.LastTimestamp.Time, e.EventTime.Time)})
		}
	}
	slices.SortStableFunc(events, func(a, b event) int { return b.Last.Compare(a.Last) })
	return events[:min(len(events), maxEvents)]
}
