//go:build linux

package catalog

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// State provides the replicated state.
type State interface {
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Reported is the [Catalog] of the workloads that nodes report.
type Reported struct {
	Hub
	state   State
	history History
	lost    atomic.Pointer[map[string]bool] // the nodes whose reports no longer count; see WatchNodes

	mu   sync.RWMutex
	byIP map[netip.Addr][]Placement // guarded by mu; the pods with a network of their own
}

// NewReported returns a catalog of state. Its subscriptions and peers need [Reported.Run].
func NewReported(state State) *Reported { return &Reported{state: state} }

// Run publishes changes until ctx is done.
func (r *Reported) Run(ctx context.Context) {
	root := r.state.Root()
	cursor := r.state.WatchFrom(root)
	r.reindex(root)
	r.InvalidateAll()
	for {
		select {
		case <-cursor.Wait():
		case <-ctx.Done():
			return
		}
		batch := cursor.Next()
		if batch.Resync {
			r.reindex(batch.Root)
			r.InvalidateAll()
			continue
		}
		for _, e := range batch.Events {
			before, _ := e.Old.(*commandv1.WorkloadRow)
			after, _ := e.New.(*commandv1.WorkloadRow)
			r.index(before, after)
			r.publishRow(e.Old)
			r.publishRow(e.New)
		}
	}
}

func (r *Reported) publishRow(m proto.Message) {
	if row, _ := m.(*commandv1.WorkloadRow); row != nil {
		r.Publish(Key{Namespace: row.GetNamespace(), Name: row.GetName()})
		r.Invalidate(Topic{Network: true})
		r.Invalidate(Topic{Hosts: true})
		for _, pod := range row.GetPods() {
			r.Invalidate(Topic{Node: pod.GetNode()})
		}
	}
}

// Ready returns nil. Callers choose the consistency of the replicated state themselves.
func (r *Reported) Ready(context.Context) error { return nil }

// Resolve implements [Catalog].
func (r *Reported) Resolve(_ context.Context, namespace, ref string) (Target, error) {
	return r.Find(namespace, ref)
}

// Find implements [Catalog].
func (r *Reported) Find(namespace, text string) (Target, error) {
	ref, err := ParseRef(text)
	if err != nil {
		return Target{}, err
	}
	switch row, ok := r.Get(namespace, ref.Name); {
	case ok && ref.Matches(row.GetKind()):
		return Target{Workload: row}, nil
	case ref.Kind == Pod:
		isNamed := func(p *commandv1.Pod) bool { return p.GetName() == ref.Name }
		for row := range r.state.Root().Workloads {
			if row.GetNamespace() == namespace && slices.ContainsFunc(row.GetPods(), isNamed) {
				return Target{Workload: r.markLostPods(row), Pod: ref.Name}, nil
			}
		}
	case ref.Kind == Service:
		return Target{}, NotFound(namespace, ref).WithHint("Services exist only on Kubernetes; name a workload from `trivet list`")
	}
	return Target{}, NotFound(namespace, ref)
}

// List implements [Catalog].
func (r *Reported) List(namespace string) []Key {
	return r.Select(func(ns string) bool { return namespace == "" || namespace == ns })
}

// Select implements [Catalog].
func (r *Reported) Select(includes func(namespace string) bool) (keys []Key) {
	for row := range r.state.Root().Workloads {
		if includes(row.GetNamespace()) {
			keys = append(keys, Key{Namespace: row.GetNamespace(), Name: row.GetName()})
		}
	}
	return keys
}

// Get implements [Catalog]. The pods of lost nodes are not ready.
func (r *Reported) Get(namespace, name string) (*commandv1.WorkloadRow, bool) {
	row, ok := r.state.Root().Workload(namespace, name)
	return r.markLostPods(row), ok
}

// PodsOn implements [Catalog].
func (r *Reported) PodsOn(node string) (out []Placement) {
	for row := range r.state.Root().WorkloadsOn(node) {
		for _, pod := range fsm.PodsOn(row, node) {
			out = append(out, Placement{Key: Key{Namespace: row.GetNamespace(), Name: row.GetName()}, Pod: pod})
		}
	}
	return out
}

// RuntimeOf implements [Catalog]. A node that reports pods has a runtime that works.
func (r *Reported) RuntimeOf(string) string { return "" }

// Network infers the pod subnets from the pods' addresses.
func (r *Reported) Network() Network {
	found := make(map[netip.Prefix]bool)
	for row := range r.state.Root().Workloads {
		for _, pod := range row.GetPods() {
			if ip, err := netip.ParseAddr(pod.GetIp()); err == nil && !ip.IsLoopback() {
				found[SubnetOf(ip)] = true
			}
		}
	}
	return Network{PodSubnets: slices.SortedFunc(maps.Keys(found), netip.Prefix.Compare)}
}
