//go:build linux

package containerd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	_ "github.com/containerd/containerd/api/events" // for typeurl
	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/typeurl/v2"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/retry"
)

const (
	// Containers of up to smallBytes are read maxRequests at a time, and larger ones one at
	// a time. maxBytes is the most that containerd sends by default.
	smallBytes, maxBytes = 512 << 10, 16 << 20
	maxRequests          = 16
	// searchTimeout limits one request for the containers that no event has announced. For a
	// list of tasks, containerd waits two seconds for each busy shim.
	searchTimeout = 5 * time.Minute
)

var errTooLarge = errors.New("its specification exceeds the 16 MiB that containerd can send")

// A store keeps a record of each container of a daemon. It is safe for concurrent use.
//
// A pod's author chooses the size of its containers, and containerd cannot list them without
// sending them whole. So the store reads each container by itself, when an event or a caller
// names it, and nobody waits for a large one.
type store struct {
	storeConfig
	client *client.Client
	api    containersapi.ContainersClient
	// largeTurn holds a value while a large container is read.
	largeTurn chan struct{}
	// The goroutines in wg run until close cancels ctx.
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	// mu guards the remaining fields.
	mu      sync.Mutex
	records map[key]*record // the records are immutable
	unread  map[key]*ticket
	// large lists the unread containers that exceed smallBytes. The first is being read.
	large []key
	// subscribed is set while events arrive, and missed if some may have been lost since the
	// last search began.
	subscribed, missed bool
	// searchStart is the time at which the search in progress began, or zero.
	searchStart time.Time
	// changed is closed and replaced after a change.
	changed chan struct{}
}

type storeConfig struct {
	Settings
	// parse returns the record of a container.
	parse func(key, *containersapi.Container) *record
	// onRead, if not nil, is called with each new record, even if its container is gone by then.
	onRead func(context.Context, *record)
	// onChange, if not nil, is called when the records may have changed. It must not block.
	onChange func()
}

// A ticket stands for one version of an unread container. A later event replaces it.
type ticket struct{ large bool }

// openStore returns a store without waiting for containerd. The caller must close it.
func openStore(cfg storeConfig) (*store, error) {
	conn, err := client.New(cfg.Address, client.WithTimeout(redialInterval))
	if err != nil {
		return nil, fmt.Errorf("connect to containerd at %s: %w", cfg.Address, err)
	}
	s := &store{
		storeConfig: cfg, client: conn, api: containersapi.NewContainersClient(conn.Conn().(*grpc.ClientConn)),
		largeTurn: make(chan struct{}, 1), records: map[key]*record{}, unread: map[key]*ticket{}, changed: make(chan struct{}),
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.wg.Go(func() {
		for s.ctx.Err() == nil {
			s.watchEvents()
			_ = retry.Sleep(s.ctx, redialInterval)
		}
	})
	s.wg.Go(func() {
		for s.await(s.ctx, func() bool { return len(s.large) > 0 }) == nil && s.ctx.Err() == nil {
			s.readLarge()
		}
	})
	return s, nil
}

func (s *store) close() error {
	s.cancel()
	s.wg.Wait()
	return s.client.Close()
}

// update runs change with s.mu held, and wakes the callers of await.
func (s *store) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
	close(s.changed)
	s.changed = make(chan struct{})
}

// await waits until done, which runs with s.mu held, returns true.
func (s *store) await(ctx context.Context, done func() bool) error {
	for {
		s.mu.Lock()
		ok, changed := done(), s.changed
		s.mu.Unlock()
		if ok {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// watchEvents reads each container as soon as it is created or changed, which is well before
// its first process starts. It returns when the stream fails, and leaves errors to refresh.
func (s *store) watchEvents() {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	var requests errgroup.Group
	requests.SetLimit(maxRequests)
	envelopes, failed := s.client.Subscribe(ctx, `topic~="^/containers/"`)
	s.update(func() { s.subscribed, s.missed = true, true })
	if s.onChange != nil {
		s.onChange()
	}
	for {
		select {
		case <-failed:
			s.update(func() { s.subscribed = false })
			_ = requests.Wait()
			return
		case e := <-envelopes:
			if e == nil || e.Event == nil || !slices.Contains(s.Namespaces, e.Namespace) {
				continue
			}
			decoded, _ := typeurl.UnmarshalAny(e.Event) // nil for a new kind of event
			if event, ok := decoded.(interface{ GetID() string }); ok {
				k, t := key{e.Namespace, event.GetID()}, new(ticket)
				s.update(func() { s.unread[k] = t })
				requests.Go(func() error { return s.read(ctx, k, t, smallBytes) })
			}
		}
	}
}

// ping returns an error if containerd is down or hung.
func (s *store) ping(ctx context.Context) error {
	// Fail fast: the containerd client blocks while the daemon is down.
	conn, err := new(net.Dialer).DialContext(ctx, "unix", s.Address)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = s.client.Version(ctx)
	return err
}

// refresh reads the given containers unless they are known, and all that have changed. Large
// ones follow in the background. It fails only if containerd does.
func (s *store) refresh(ctx context.Context, keys []key) error {
	if err := s.await(ctx, func() bool { return s.subscribed }); err != nil {
		return fmt.Errorf("subscribe to events: %w", err)
	}
	search := false
	s.update(func() {
		if s.missed && s.searchStart.IsZero() {
			search, s.missed, s.searchStart = true, false, time.Now()
			for k := range s.records {
				s.unread[k] = cmp.Or(s.unread[k], new(ticket))
			}
		}
	})
	if search {
		defer s.wg.Go(s.search) // afterwards, so that it can leave out what is known
	}
	return s.readSmall(ctx, keys)
}

func (s *store) readSmall(ctx context.Context, keys []key) error {
	s.mu.Lock()
	for _, k := range keys {
		if s.records[k] == nil && s.unread[k] == nil {
			s.unread[k] = new(ticket)
		}
	}
	small := maps.Clone(s.unread)
	maps.DeleteFunc(small, func(_ key, t *ticket) bool { return t.large })
	s.mu.Unlock()
	var requests errgroup.Group
	requests.SetLimit(maxRequests)
	for k, t := range small {
		requests.Go(func() error { return s.read(ctx, k, t, smallBytes) })
	}
	return requests.Wait()
}

// takeTurn puts a value into turn, whose capacity is 1. Waiters are served in order.
func takeTurn(ctx context.Context, turn chan<- struct{}) error {
	select {
	case turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// readLarge reads the first of s.large.
func (s *store) readLarge() {
	s.largeTurn <- struct{}{}
	defer func() { <-s.largeTurn }()
	s.mu.Lock()
	k := s.large[0]
	t := s.unread[k]
	s.mu.Unlock()
	failed := t != nil && s.read(s.ctx, k, t, maxBytes) != nil
	s.update(func() {
		s.large = s.large[1:]
		if failed {
			t.large = false // the next refresh starts over
		}
	})
}

func (s *store) get(ctx context.Context, k key, limit int) (*containersapi.Container, error) {
	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, k.Namespace), DefaultTimeout)
	defer cancel()
	resp, err := s.api.Get(ctx, &containersapi.GetContainerRequest{ID: k.ID}, grpc.MaxCallRecvMsgSize(limit))
	return resp.GetContainer(), err
}

// read updates the record of k, unless t has been replaced by then. It fails only if
// containerd does not answer.
func (s *store) read(ctx context.Context, k key, t *ticket, limit int) error {
	c, err := s.get(ctx, k, limit)
	var r *record
	switch code := status.Code(err); {
	case err == nil:
		r = s.parse(k, c)
		if s.onRead != nil {
			s.onRead(ctx, r)
		}
	case code == codes.NotFound:
	case code == codes.Unavailable, code == codes.DeadlineExceeded, code == codes.Canceled:
		return fmt.Errorf("read container %s: %w", k, err)
	case code != codes.ResourceExhausted:
		r = &record{key: k, problem: fmt.Errorf("containerd cannot read it: %w", err)}
	case limit == maxBytes:
		r = &record{key: k, problem: errTooLarge}
	default:
		s.update(func() {
			if !t.large {
				t.large, s.large = true, append(s.large, k)
			}
		})
		return nil
	}
	changed := false
	s.update(func() {
		if s.unread[k] != t {
			return
		}
		changed = r != nil || s.records[k] != nil
		delete(s.unread, k)
		delete(s.records, k)
		if r != nil {
			s.records[k] = r
		}
	})
	if changed && s.onChange != nil {
		s.onChange()
	}
	return nil
}

// search finds the containers that were created while no events arrived. If containerd fails
// meanwhile, so does the stream of events, and another search follows.
func (s *store) search() {
	defer s.update(func() { s.searchStart = time.Time{} })
	for _, ns := range s.Namespaces {
		if s.searchWhere(ns) == nil {
			continue
		}
		// A container that is too large ends the list. Its task still names it if it runs, and
		// a list for each Kubernetes namespace has the stopped containers of all the others.
		ctx, cancel := context.WithTimeout(s.ctx, searchTimeout)
		running, _ := s.listTasks(ctx, ns)
		cancel()
		_ = s.readSmall(s.ctx, slices.Collect(maps.Keys(running))) // the next refresh tries again
		searched := map[string]bool{}
		for _, r := range s.list() {
			if r.Namespace == ns && r.isKubernetes() && !searched[r.podNamespace()] {
				searched[r.podNamespace()] = true
				_ = s.searchWhere(ns, fmt.Sprintf("labels.%q==%q", criPodNamespace, r.podNamespace()))
			}
		}
	}
}

// searchWhere reads the unknown containers of a containerd namespace that match all selectors.
func (s *store) searchWhere(ns string, selectors ...string) error {
	s.mu.Lock()
	for _, k := range slices.AppendSeq(slices.Collect(maps.Keys(s.records)), maps.Keys(s.unread)) {
		if k.Namespace == ns {
			selectors = append(selectors, fmt.Sprintf("id!=%q", k.ID))
		}
	}
	s.mu.Unlock()
	req := new(containersapi.ListContainersRequest)
	if len(selectors) > 0 {
		req.Filters = []string{strings.Join(selectors, ",")}
	}
	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(s.ctx, ns), searchTimeout)
	defer cancel()
	var found []key
	stream, err := s.api.ListStream(ctx, req, grpc.MaxCallRecvMsgSize(maxBytes))
	for err == nil {
		var resp *containersapi.ListContainerMessage
		if resp, err = stream.Recv(); err == nil {
			found = append(found, key{ns, resp.GetContainer().GetID()})
		}
	}
	_ = s.readSmall(ctx, found) // the next refresh tries again
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// list returns the records in a fixed order.
func (s *store) list() []*record {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.SortedFunc(maps.Values(s.records), compareAge)
}

// listLarge returns the IDs of the large containers that have not been read yet.
func (s *store) listLarge() (ids []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range s.large {
		ids = append(ids, k.ID)
	}
	return ids
}

// awaitSearch waits for the search in progress, but not once that has taken longer than limit.
func (s *store) awaitSearch(ctx context.Context, limit time.Duration) {
	s.mu.Lock()
	ctx, cancel := context.WithDeadline(ctx, s.searchStart.Add(limit))
	s.mu.Unlock()
	defer cancel()
	_ = s.await(ctx, func() bool { return s.searchStart.IsZero() })
}

// awaitIdle waits until the background has nothing left to read, or ctx is done.
func (s *store) awaitIdle(ctx context.Context) {
	_ = s.await(ctx, func() bool { return s.searchStart.IsZero() && len(s.large) == 0 })
}
