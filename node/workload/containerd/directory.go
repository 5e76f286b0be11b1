//go:build linux

package containerd

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/containerd/errdefs"
	"golang.org/x/sync/errgroup"
)

const (
	// removedRetention is the time for which a Directory lists a removed container.
	removedRetention = time.Minute
	// maxEntries is the size above which a Directory drops removed containers early and
	// adds new containers only in List. It is far above the kubelet's default of 110 pods.
	maxEntries = 8192
)

// Names identifies a container to users. Unknown names are empty.
type Names struct{ Namespace, Pod, Container, Workload string }

// An Entry describes a container in any state.
type Entry struct {
	// Names is zero if Docker has not named the container. A pod's sandbox has no
	// Container, and a container without identifying labels has only its ID there.
	Names
	// PodUID is set for a Kubernetes pod, whose Workload only the manager knows.
	PodUID string
	// Instance is unique, even if a container ID is used again.
	Instance string
	// Cgroups lists the possible suffixes of the container's cgroup path. Each starts
	// with a slash. The prefix depends on the cgroup namespace of the runtime.
	Cgroups []string
	Created time.Time
	// Removed is the time at which the container was first missed, or zero.
	Removed time.Time
}

// A Directory names containers by cgroup. Unlike a [Source], it includes containers that
// never had an address or have already ended, and does not depend on their shims. It is
// safe for concurrent use.
type Directory struct {
	store  *store
	docker *docker

	mu      sync.Mutex
	entries map[string]Entry // guarded by mu; by Instance
}

// OpenDirectory returns a Directory without waiting for containerd. The caller must close it.
func OpenDirectory(settings Settings) (*Directory, error) {
	d := &Directory{docker: newDocker(settings.Docker, slog.New(slog.DiscardHandler)), entries: map[string]Entry{}}
	onRead := func(ctx context.Context, r *record) {
		if d.Len() < maxEntries {
			_ = d.addContainer(ctx, r) // List tries again
		}
	}
	var err error
	d.store, err = openStore(storeConfig{Settings: settings, parse: parseIdentity, onRead: onRead})
	return d, err
}

// Close ends the connection to containerd.
func (d *Directory) Close() error { return d.store.close() }

// Len returns the number of entries.
func (d *Directory) Len() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.entries)
}

// A Listing is the result of [Directory.List].
type Listing struct {
	// Entries lists the containers that exist or were removed recently.
	Entries []Entry
	// DockerErr is set if Docker has not named some entries.
	DockerErr error
}

// List returns the containers. It also asks for the containers with the given IDs, whose events may
// still be on their way. It fails if containerd does not answer.
func (d *Directory) List(ctx context.Context, ids []string) (Listing, error) {
	ctx, cancel := context.WithTimeout(ctx, DefaultTimeout)
	defer cancel()
	if err := d.refresh(ctx, ids); err != nil {
		return Listing{}, fmt.Errorf("%w at %s: %w", errUnreachable, d.store.Address, err)
	}
	var l Listing
	var requests errgroup.Group
	requests.SetLimit(maxRequests)
	existing := map[string]bool{}
	for _, r := range d.store.list() {
		existing[formatInstance(r)] = true
		requests.Go(func() error { return d.addContainer(ctx, r) })
	}
	if err := requests.Wait(); err != nil {
		l.DockerErr = fmt.Errorf("ask Docker at %s: %w", d.store.Docker, err)
	}
	l.Entries = d.expireEntries(existing)
	return l, nil
}

func (d *Directory) refresh(ctx context.Context, ids []string) error {
	if err := d.store.ping(ctx); err != nil {
		return err
	}
	var keys []key
	for _, ns := range d.store.listNamespaces() {
		for _, id := range ids {
			keys = append(keys, key{ns, id})
		}
	}
	return d.store.refresh(ctx, keys)
}

// expireEntries returns all entries and then drops the expired ones.
func (d *Directory) expireEntries(existing map[string]bool) []Entry {
	d.mu.Lock()
	defer d.mu.Unlock()
	for instance, e := range d.entries {
		if existing[instance] {
			e.Removed = time.Time{}
		} else if e.Removed.IsZero() {
			e.Removed = time.Now()
		}
		d.entries[instance] = e
	}
	all := slices.Collect(maps.Values(d.entries))
	maps.DeleteFunc(d.entries, func(_ string, e Entry) bool {
		return !e.Removed.IsZero() && (len(all) >= maxEntries || time.Since(e.Removed) > removedRetention)
	})
	return all
}

func formatInstance(r *record) string { return fmt.Sprintf("%s@%d", r.key, r.Created.UnixNano()) }

// addContainer stores the entry of r, unless it is already named. Errors come from Docker.
func (d *Directory) addContainer(ctx context.Context, r *record) error {
	instance := formatInstance(r)
	d.mu.Lock()
	e, known := d.entries[instance]
	if !known {
		e = Entry{Instance: instance, Cgroups: r.Cgroups, Created: r.Created}
		d.entries[instance] = e
	}
	d.mu.Unlock()
	if e.Names != (Names{}) {
		return nil
	}
	if isDocker(r.Namespace) {
		r = &record{key: r.key, Labels: r.Labels} // the store's record is immutable
		err := d.docker.addName(ctx, r)
		if errdefs.IsNotFound(err) {
			return nil
		}
		if err != nil {
			return err
		}
	}
	e.Names, e.PodUID = nameContainer(r), r.Labels[criPodUID]
	if !d.store.selects(r) {
		e.Names = Names{Container: r.ID}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.entries[instance] = e
	return nil
}

func nameContainer(r *record) Names {
	id, named := identifyPod("", r)
	switch {
	case r.isKubernetes() && r.Labels[criKind] == criSandbox:
		// A sandbox carries the pod's labels, which may include a container name.
		return Names{Namespace: id.namespace, Pod: id.pod}
	case !named || (!r.isKubernetes() && id.validate() != nil):
		return Names{Container: r.ID}
	}
	return Names{Namespace: id.namespace, Pod: id.pod, Container: containerName(r), Workload: id.workload}
}
