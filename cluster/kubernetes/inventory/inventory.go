//go:build linux

package inventory

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/utils/lru"

	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/kubernetes/feed"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// appearTimeout is how long a request waits for a watch to deliver a new object.
const appearTimeout = time.Second

// Core is the subset of [engine.Engine] that the package uses.
type Core interface {
	catalog.State
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
}

// Config configures an [Inventory].
type Config struct {
	Feeds *feed.Client
	Core  Core
	// ResolvConf is the content of /etc/resolv.conf in the server's pod.
	ResolvConf string
	// NodeDaemonSet names the DaemonSet of trivet's node pods.
	NodeDaemonSet catalog.Key
	Logger        *slog.Logger
}

// An Inventory is the [catalog.Authority] for a Kubernetes cluster.
type Inventory struct {
	catalog.Hub
	cfg     Config
	history catalog.History
	peers   *lru.Cache // cachedPeer by the UID of a Service

	mu      sync.RWMutex
	graph   *graph                 // guarded by mu
	network func() catalog.Network // guarded by mu, also while it runs
	loaded  sets.Set[string]       // guarded by mu; the kinds that have been listed
	// problems has the reason why each kind is out of date, or nil. Guarded by mu.
	problems map[string]error
}

// New returns an Inventory that is empty until [Inventory.Run] fills it.
func New(cfg Config) *Inventory {
	v := &Inventory{
		cfg: cfg, peers: lru.New(maxCachedPeers), graph: newGraph(), loaded: sets.New[string](),
		problems: make(map[string]error),
	}
	for _, s := range sources {
		v.problems[s.kind] = errLoading
	}
	v.resetNetworkLocked()
	return v
}

// update stores o, or deletes the object if o is nil, and publishes the effects.
func (v *Inventory) update(key id, o *object) {
	v.mu.Lock()
	defer v.mu.Unlock()
	old, affected := v.graph.objects[key], sets.New[id]()
	v.recordLocked(old, o)
	if v.graph.set(key, o) {
		v.resetNetworkLocked()
	}
	if key.kind == catalog.Service || old.hasHostname() != o.hasHostname() {
		v.Invalidate(catalog.Topic{Hosts: true})
	}
	for _, version := range []*object{old, o} {
		v.graph.addDependents(affected, version)
		if version != nil && version.pod.GetNode() != "" {
			v.Invalidate(catalog.Topic{Node: version.pod.GetNode()})
		}
	}
	v.publishLocked(affected.UnsortedList()...)
}

// replace sets all objects of a kind.
func (v *Inventory) replace(kind string, objects []*object) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.loaded.Has(kind) {
		v.recordListLocked(kind, objects)
	}
	v.loaded.Insert(kind)
	if len(objects) == 0 && len(v.graph.byKind[kind]) == 0 {
		return
	}
	for o := range v.graph.byKind[kind] {
		v.graph.set(o.id, nil)
	}
	for _, o := range objects {
		v.graph.set(o.id, o)
	}
	v.resetNetworkLocked()
	v.InvalidateAll()
}

// publishLocked announces every key that the workloads or their namesakes have or may have had.
func (v *Inventory) publishLocked(workloads ...id) {
	names := sets.New[scoped]()
	for _, w := range workloads {
		names.Insert(scoped{namespace: w.namespace, text: w.name})
		v.Publish(catalog.Key{Namespace: w.namespace, Name: fsm.QualifiedName(w.name, w.kind)})
	}
	for name := range names {
		v.Publish(catalog.Key{Namespace: name.namespace, Name: name.text})
		for _, w := range v.graph.named(name.namespace, name.text) {
			v.Publish(catalog.Key{Namespace: w.namespace, Name: fsm.QualifiedName(w.name, w.kind)})
		}
	}
}

// nameLocked returns the name in a workload's key. It is qualified if the plain name is
// shared, except that a workload in use keeps its name.
func (v *Inventory) nameLocked(w id) string {
	root := v.cfg.Core.Root()
	if row, ok := root.WorkloadOfKind(w.namespace, w.name, w.kind); ok {
		return row.GetName()
	}
	if _, taken := root.Workload(w.namespace, w.name); taken || len(v.graph.named(w.namespace, w.name)) > 1 {
		return fsm.QualifiedName(w.name, w.kind)
	}
	return w.name
}

// Get implements [catalog.Catalog].
func (v *Inventory) Get(namespace, name string) (*commandv1.WorkloadRow, bool) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for _, w := range v.graph.named(namespace, fsm.PlainName(name)) {
		if v.nameLocked(w) == name {
			return v.graph.assemble(w, name), true
		}
	}
	return nil, false
}

// checkStorable returns an error if w, which may be nil, is too large for the replicated state.
func checkStorable(w *commandv1.WorkloadRow) error {
	if size := proto.Size(w); size > fsm.MaxWorkloadBytes {
		return errs.New(codes.ResourceExhausted, fsm.ReasonTooLarge, "the %d pods of workload %s take %d bytes, more than %d",
			len(w.GetPods()), w.GetName(), size, fsm.MaxWorkloadBytes).WithHint("scale the workload down")
	}
	return nil
}

// List implements [catalog.Catalog].
func (v *Inventory) List(namespace string) []catalog.Key {
	return v.Select(func(ns string) bool { return namespace == "" || namespace == ns })
}

// Select implements [catalog.Catalog].
func (v *Inventory) Select(includes func(namespace string) bool) (keys []catalog.Key) {
	v.mu.RLock()
	namespaces := slices.Collect(maps.Keys(v.graph.byNamespace))
	v.mu.RUnlock()
	for _, ns := range namespaces {
		if !includes(ns) {
			continue
		}
		v.read(func() {
			for _, w := range defined(v.graph.byNamespace[ns]) {
				keys = append(keys, catalog.Key{Namespace: ns, Name: v.nameLocked(w)})
			}
		})
	}
	catalog.SortKeys(keys)
	return keys
}

// read calls f with the read lock held.
func (v *Inventory) read(f func()) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	f()
}

// PodsOn implements [catalog.Catalog].
func (v *Inventory) PodsOn(node string) (out []catalog.Placement) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for o := range v.graph.byNode[node] {
		out = append(out, v.placeLocked(o))
	}
	return out
}

func (v *Inventory) placeLocked(pod *object) catalog.Placement {
	w, _ := v.graph.workloadOf(pod)
	return catalog.Placement{Key: catalog.Key{Namespace: pod.namespace, Name: w.name}, Pod: pod.pod, Routes: pod.declaredRoutes}
}

// Find implements [catalog.Catalog]. It also accepts an [fsm.QualifiedName].
func (v *Inventory) Find(namespace, text string) (catalog.Target, error) {
	if name, kind, ok := strings.Cut(text, ":"); ok && !strings.Contains(text, "/") {
		text = kind + "/" + name
	}
	ref, err := catalog.ParseRef(text)
	if err != nil {
		return catalog.Target{}, err
	}
	v.mu.RLock()
	defer v.mu.RUnlock()
	if slices.ContainsFunc(sources, func(s source) bool { return !s.optional && !v.loaded.Has(s.kind) }) {
		return catalog.Target{}, cmp.Or[error](v.errLocked(), errLoading)
	}
	target, err := v.findLocked(namespace, ref)
	if problem := v.problems[catalog.Rollout]; problem != nil && errs.Code(err) == codes.NotFound {
		return catalog.Target{}, errs.From(err).WithHint("Argo Rollouts were not searched: %v", problem)
	}
	return target, err
}

func (v *Inventory) findLocked(namespace string, ref catalog.Ref) (catalog.Target, error) {
	var target catalog.Target
	var err error
	workloads := make([]id, 1)
	switch owner, owned := v.graph.findOwner(namespace, ref.Name); {
	case ref.Kind == catalog.Service:
		target.Service = ref.Name
		workloads, err = v.graph.findBackends(namespace, ref)
	case ref.Kind == catalog.Pod && owned:
		target.Pod, workloads[0] = ref.Name, owner
	default:
		workloads[0], err = v.graph.find(namespace, ref)
	}
	if err != nil {
		return catalog.Target{}, err
	}
	rows := make([]*commandv1.WorkloadRow, len(workloads))
	for i, w := range workloads {
		rows[i] = v.graph.assemble(w, v.nameLocked(w))
	}
	slices.SortFunc(rows, compareBackends)
	target.Workload = rows[0]
	if target.Service != "" {
		target.Others = rows[1:]
	}
	return target, nil
}

// Resolve implements [catalog.Catalog].
func (v *Inventory) Resolve(ctx context.Context, namespace, ref string) (catalog.Target, error) {
	if err := v.Ready(ctx); err != nil {
		return catalog.Target{}, err
	}
	changes := v.Watch(catalog.Topic{Namespace: namespace})
	defer changes.Close()
	timeout := time.After(appearTimeout)
	for {
		target, err := v.Find(namespace, ref)
		if errs.Code(err) != codes.NotFound {
			return target, err
		}
		select {
		case <-changes.Changed():
		case <-timeout:
			return target, err
		case <-ctx.Done():
			return target, err
		}
	}
}

// Hold implements [catalog.Authority].
func (v *Inventory) Hold(ctx context.Context, session string, w *commandv1.WorkloadRow) error {
	if row, _ := v.cfg.Core.Root().Workload(w.GetNamespace(), w.GetName()); slices.Contains(row.GetHolders(), session) {
		return nil
	}
	if err := checkStorable(w); err != nil {
		return err
	}
	op := &commandv1.HoldWorkload{SessionId: session, Workload: diff(nil, w).GetWorkload()}
	_, err := v.cfg.Core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: op}})
	return err
}
