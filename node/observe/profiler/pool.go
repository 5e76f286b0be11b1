//go:build linux

package profiler

import (
	"context"
	"slices"
	"strconv"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	profilev1 "trivet/proto/trivet/profile/v1"
)

// maxWorkers bounds the memory of a Pool, at about 90 MiB each.
const maxWorkers = 5

// A Pool has a [Profiler] for each namespace that is being profiled, and one for the node. A
// worker caches unwind tables by a hash of only a file's ends, so a shared one would let a pod
// falsify the profiles of another namespace. It is safe for concurrent use.
type Pool struct {
	cfg Config

	mu      sync.Mutex
	members []*member // guarded by mu; the least recently used is first
	created int       // guarded by mu
}

type member struct {
	*Profiler
	namespace string
	users     int
}

// NewPool returns a Pool, which the caller must close after its last call of Record.
func NewPool(cfg Config) *Pool { return &Pool{cfg: cfg} }

// Close stops all workers.
func (p *Pool) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range p.members {
		m.Close()
	}
}

// Record is like [Profiler.Record].
func (p *Pool) Record(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
	m, displaced, err := p.acquire(req.GetNamespace())
	if displaced != nil {
		displaced.Close()
	}
	if err != nil {
		return nil, err
	}
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		m.users--
	}()
	return m.Record(ctx, req)
}

// acquire adds a user to the member for a namespace. The caller must close the idle member that had
// to make room, if any.
func (p *Pool) acquire(namespace string) (m, displaced *member, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	take := func(selects func(*member) bool) *member {
		i := slices.IndexFunc(p.members, selects)
		if i < 0 {
			return nil
		}
		taken := p.members[i]
		p.members = slices.Delete(p.members, i, i+1)
		return taken
	}
	m = take(func(m *member) bool { return m.namespace == namespace })
	if m == nil {
		if len(p.members) == maxWorkers {
			displaced = take(func(m *member) bool { return m.users == 0 })
		}
		if len(p.members) == maxWorkers {
			return nil, nil, errs.Errorf(codes.ResourceExhausted, "%d other namespaces are being profiled on this node", maxWorkers).
				WithHint("try again when one of those profiles has ended")
		}
		p.created++
		profiler, err := New("profiler-"+strconv.Itoa(p.created), p.cfg)
		if err != nil {
			return nil, displaced, err
		}
		m = &member{Profiler: profiler, namespace: namespace}
	}
	m.users++
	p.members = append(p.members, m)
	return m, displaced, nil
}
