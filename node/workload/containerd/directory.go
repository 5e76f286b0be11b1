package containerd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/containerd/containerd/api/events"
	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/core/containers"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"trivet/internal/retry"
)

const (
	// removedRetention is the time for which a Directory lists a removed container.
	removedRetention = time.Minute
	// maxEntries is the size above which a Directory drops removed containers early and
	// ignores events. It is far above the kubelet's default of 110 pods.
	maxEntries = 8192
	// maxRequests limits the concurrent requests for single containers.
	maxRequests = 16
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

// A Directory names containers by cgroup. Unlike a [Source], it includes those that
// never had an address or have already ended, and it never waits for a shim. It is safe
// for concurrent use.
type Directory struct {
	settings Settings
	client   *client.Client
	docker   *docker

	mu      sync.Mutex
	entries map[string]Entry // guarded by mu; by Instance
}

// OpenDirectory returns a Directory without waiting for containerd. The caller must call
// Run, which closes the connection.
func OpenDirectory(settings Settings) (*Directory, error) {
	conn, err := client.New(settings.Address, client.WithTimeout(redialInterval))
	if err != nil {
		return nil, fmt.Errorf("connect to containerd at %s: %w", settings.Address, err)
	}
	docker := newDocker(settings.Docker, slog.New(slog.DiscardHandler))
	return &Directory{settings: settings, client: conn, docker: docker, entries: map[string]Entry{}}, nil
}

// Run reads each container as soon as it is created, which is well before its first
// process starts. It returns when ctx is done.
func (d *Directory) Run(ctx context.Context) {
	defer d.client.Close()
	for {
		d.watchCreations(ctx)
		if retry.Sleep(ctx, redialInterval) != nil {
			return
		}
	}
}

// watchCreations returns when the stream fails. It ignores errors, which List reports.
func (d *Directory) watchCreations(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var requests errgroup.Group
	requests.SetLimit(maxRequests)
	envelopes, failed := d.client.Subscribe(ctx, `topic=="/containers/create"`)
	for {
		select {
		case <-failed:
			_ = requests.Wait()
			return
		case e := <-envelopes:
			var created events.ContainerCreate
			if e != nil && e.Event != nil && slices.Contains(d.settings.Namespaces, e.Namespace) &&
				proto.Unmarshal(e.Event.GetValue(), &created) == nil && d.Len() < maxEntries {
				requests.Go(func() error { return d.fetchContainer(ctx, e.Namespace, created.GetID()) })
			}
		}
	}
}

func (d *Directory) fetchContainer(ctx context.Context, namespace, id string) error {
	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, namespace), DefaultTimeout)
	defer cancel()
	c, err := d.client.ContainerService().Get(ctx, id)
	if err != nil {
		return err
	}
	return d.addContainer(ctx, namespace, c)
}

// Len returns the number of entries.
func (d *Directory) Len() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.entries)
}

// List returns the containers that exist or were removed recently. complete is false if
// containerd did not answer. An error with a complete list comes from Docker.
func (d *Directory) List(ctx context.Context) (entries []Entry, complete bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, DefaultTimeout)
	defer cancel()
	found, err := d.listContainers(ctx)
	if err != nil {
		return nil, false, fmt.Errorf("%w at %s: %w", errUnreachable, d.settings.Address, err)
	}
	var requests errgroup.Group
	requests.SetLimit(maxRequests)
	existing := map[string]bool{}
	for namespace, all := range found {
		for _, c := range all {
			existing[formatInstance(namespace, c)] = true
			requests.Go(func() error { return d.addContainer(ctx, namespace, c) })
		}
	}
	err = requests.Wait()
	return d.expireEntries(existing), true, err
}

func (d *Directory) listContainers(ctx context.Context) (map[string][]containers.Container, error) {
	// Fail fast: the containerd client blocks while the daemon is down.
	conn, err := new(net.Dialer).DialContext(ctx, "unix", d.settings.Address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	found := map[string][]containers.Container{}
	for _, ns := range d.settings.Namespaces {
		if err := visitContainers(ctx, d.client, ns, func(c containers.Container, _ []byte) {
			d.storeEntry(ns, c)
			c.Spec = nil
			found[ns] = append(found[ns], c)
		}); err != nil {
			return nil, err
		}
	}
	return found, nil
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

func formatInstance(namespace string, c containers.Container) string {
	return fmt.Sprintf("%s/%s@%d", namespace, c.ID, c.CreatedAt.UnixNano())
}

// storeEntry returns the entry of c. A new one has no names.
func (d *Directory) storeEntry(namespace string, c containers.Container) Entry {
	instance := formatInstance(namespace, c)
	d.mu.Lock()
	defer d.mu.Unlock()
	e, known := d.entries[instance]
	if !known {
		e = Entry{Instance: instance, Cgroups: parseCgroups(c), Created: c.CreatedAt}
		d.entries[instance] = e
	}
	return e
}

// addContainer stores the entry of c, unless it is already named.
func (d *Directory) addContainer(ctx context.Context, namespace string, c containers.Container) error {
	e := d.storeEntry(namespace, c)
	if e.Names != (Names{}) {
		return nil
	}
	r := &record{key: key{namespace, c.ID}, Labels: c.Labels}
	if namespace == dockerNamespace {
		err := d.docker.addName(ctx, r)
		if errdefs.IsNotFound(err) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("ask Docker at %s: %w", d.settings.Docker, err)
		}
	}
	e.Names, e.PodUID = nameContainer(r), r.Labels[criPodUID]
	d.mu.Lock()
	defer d.mu.Unlock()
	d.entries[e.Instance] = e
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

// parseCgroups returns [Entry.Cgroups], following the rules of runc.
func parseCgroups(c containers.Container) []string {
	var spec struct{ Linux struct{ CgroupsPath string } }
	if c.Spec == nil || json.Unmarshal(c.Spec.GetValue(), &spec) != nil {
		return nil
	}
	// The cgroupfs driver takes any path literally.
	suffixes := []string{path.Join("/", cmp.Or(spec.Linux.CgroupsPath, c.ID))}
	if parts := strings.Split(spec.Linux.CgroupsPath, ":"); len(parts) == 3 {
		slice := cmp.Or(parts[0], "system.slice")
		if slice == "-.slice" { // systemd's name for the root
			slice = ""
		}
		suffixes = append(suffixes, path.Join("/", slice, parts[1]+"-"+parts[2]+".scope"))
	}
	return suffixes
}
