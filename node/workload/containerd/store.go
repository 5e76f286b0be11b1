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
	"sync"
	"time"

	_ "github.com/containerd/containerd/api/events" // for typeurl
	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/core/events"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/typeurl/v2"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/slicesx"
	"trivet/internal/timing/retry"
)

const (
	// maxBytes is the largest message that containerd sends by default.
	maxBytes = 16 << 20
	// maxRequests limits the concurrent requests to Docker.
	maxRequests = 16
	// listTimeout limits reading all containers, each of which can take megabytes.
	listTimeout = 5 * time.Minute
)

// A store keeps a record of each container of a daemon. It is safe for concurrent use.
//
// containerd cannot list containers without sending them whole. So the store lists them once for
// each connection, and then reads only the containers that an event or a caller names.
type store struct {
	storeConfig
	client *client.Client
	api    containersapi.ContainersClient
	// reading is a semaphore of one. It keeps an older version of a container from replacing a
	// newer one. It is also held while events may be missing, so that refresh waits.
	reading *semaphore.Weighted
	// watchEvents runs until close cancels ctx.
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	records map[key]*record // guarded by mu; the records are immutable
	listErr error           // guarded by mu; of the latest list
	// remapped lists the namespaces that stand for Docker's. It is guarded by mu.
	remapped []string
}

type storeConfig struct {
	Settings
	// parse returns the record of a container.
	parse func(key, *containersapi.Container) *record
	// onRead, if not nil, is called with the record of each container that an event has named.
	onRead func(context.Context, *record)
	// onChange, if not nil, is called when the records may have changed. It must not block.
	onChange func()
}

// openStore returns a store without waiting for containerd. The caller must close it.
func openStore(cfg storeConfig) (*store, error) {
	conn, err := client.New(cfg.Address, client.WithTimeout(redialInterval))
	if err != nil {
		return nil, fmt.Errorf("connect to containerd at %s: %w", cfg.Address, err)
	}
	s := &store{
		storeConfig: cfg, client: conn, api: containersapi.NewContainersClient(conn.Conn().(*grpc.ClientConn)),
		reading: semaphore.NewWeighted(1), records: map[key]*record{},
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.reading.TryAcquire(1) // until the first list is complete
	s.wg.Go(func() {
		for s.ctx.Err() == nil {
			s.watchEvents()
			_ = retry.Sleep(s.ctx, redialInterval)
		}
	})
	return s, nil
}

func (s *store) close() error {
	s.cancel()
	s.wg.Wait()
	return s.client.Close()
}

// watchEvents lists the containers, and then reads each as soon as it is created or changed, which
// is well before its first process starts. It returns when containerd fails. s.reading is held
// before and after the call.
func (s *store) watchEvents() {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	envelopes, failed := s.client.Subscribe(ctx, `topic~="^/containers/"`)
	err := s.readAll(ctx)
	s.mu.Lock()
	s.listErr = err
	s.mu.Unlock()
	if err != nil {
		return
	}
	s.reading.Release(1)
	defer func() { _ = s.reading.Acquire(s.ctx, 1) }() // fails only if the store is closed
	s.notifyChange()
	var callbacks errgroup.Group
	callbacks.SetLimit(maxRequests)
	defer func() { _ = callbacks.Wait() }()
	for {
		select {
		case <-failed:
			return
		case e := <-envelopes:
			k, ok := s.parseEvent(e)
			if !ok {
				continue
			}
			r, err := s.read(ctx, k)
			if err != nil {
				return // the next list includes this change
			}
			s.notifyChange()
			if r != nil && s.onRead != nil {
				callbacks.Go(func() error { s.onRead(ctx, r); return nil })
			}
		}
	}
}

// watch reports whether the containers of a namespace are wanted. If so, listNamespaces has it from now on.
func (s *store) watch(namespace string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	isListed := slices.Contains(s.Namespaces, namespace) || slices.Contains(s.remapped, namespace)
	if isListed || !s.WatchesDocker() || !isDocker(namespace) {
		return isListed
	}
	s.remapped = append(s.remapped, namespace)
	return true
}

func (s *store) listNamespaces() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Concat(s.Namespaces, s.remapped)
}

// parseEvent returns the container that e is about, if that is in a watched namespace. e may be nil.
func (s *store) parseEvent(e *events.Envelope) (key, bool) {
	if e == nil || e.Event == nil || !s.watch(e.Namespace) {
		return key{}, false
	}
	decoded, _ := typeurl.UnmarshalAny(e.Event)
	event, ok := decoded.(interface{ GetID() string })
	if !ok {
		return key{}, false // a new kind of event
	}
	return key{e.Namespace, event.GetID()}, true
}

func (s *store) notifyChange() {
	if s.onChange != nil {
		s.onChange()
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

// refresh waits until the store follows events, and reads each of the given containers whose
// events are still on their way.
func (s *store) refresh(ctx context.Context, keys []key) error {
	if err := s.reading.Acquire(ctx, 1); err != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		return fmt.Errorf("list containers: %w", cmp.Or(s.listErr, err))
	}
	s.reading.Release(1)
	for _, k := range keys {
		s.mu.Lock()
		known := s.records[k] != nil
		s.mu.Unlock()
		if known {
			continue
		}
		if _, err := s.read(ctx, k); err != nil {
			return err
		}
	}
	return nil
}

func (s *store) get(ctx context.Context, k key) (*containersapi.Container, error) {
	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, k.Namespace), DefaultTimeout)
	defer cancel()
	resp, err := s.api.Get(ctx, &containersapi.GetContainerRequest{ID: k.ID}, grpc.MaxCallRecvMsgSize(maxBytes))
	return resp.GetContainer(), err
}

// read updates the record of k and returns it, or nil if the container does not exist.
func (s *store) read(ctx context.Context, k key) (*record, error) {
	if err := s.reading.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.reading.Release(1)
	c, err := s.get(ctx, k)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case status.Code(err) == codes.NotFound:
		delete(s.records, k)
	case err != nil:
		return nil, fmt.Errorf("read container %s: %w", k, err)
	default:
		s.records[k] = s.parse(k, c)
	}
	return s.records[k], nil
}

// readAll replaces all records. The caller must hold s.reading.
func (s *store) readAll(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	records := map[key]*record{}
	existing, err := s.client.NamespaceService().List(ctx)
	if err != nil {
		return err
	}
	for _, ns := range slicesx.Filter(existing, s.watch) {
		stream, err := s.api.ListStream(namespaces.WithNamespace(ctx, ns), new(containersapi.ListContainersRequest),
			grpc.MaxCallRecvMsgSize(maxBytes))
		if err != nil {
			return err
		}
		for {
			resp, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return err
			}
			k := key{ns, resp.GetContainer().GetID()}
			records[k] = s.parse(k, resp.GetContainer())
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.records = records
	return nil
}

// list returns the records in a fixed order.
func (s *store) list() []*record {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.SortedFunc(maps.Values(s.records), compareAge)
}
