//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
)

const (
	// probesPerServer is the number of concurrent writers per server.
	probesPerServer = 2
	// probeTimeout bounds one write. etcd drops requests forwarded to a dead leader,
	// so a long timeout would dominate the measurement.
	probeTimeout = 250 * time.Millisecond
	// probePause follows an error, so that retries do not starve the election of CPU.
	probePause = time.Millisecond
)

// write is one acknowledged write of a probe.
type write struct {
	server       int
	start, acked time.Time
}

// probes write to a store continuously until they are stopped.
type probes struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup
	conns  []*grpc.ClientConn

	mu     sync.Mutex
	writes []write // guarded by mu
}

// connectProbes opens the probe connections and warms each up with a write.
func connectProbes(ctx context.Context, st *store) (*probes, error) {
	p := &probes{cancel: func() {}}
	for i := range st.procs {
		for range probesPerServer {
			cc, err := st.dial(i)
			if err != nil {
				return nil, errors.Join(err, p.close())
			}
			p.conns = append(p.conns, cc)
			err = pollUntil(ctx, func() (bool, error) {
				return st.invoke(ctx, cc, st.put("probe", make([]byte, valueSize)), controlTimeout) == nil, nil
			})
			if err != nil {
				return nil, errors.Join(fmt.Errorf("probe %s: %w", st.procs[i].Name, err), p.close())
			}
		}
	}
	return p, nil
}

// start starts writing through all servers except exclude, which may be -1.
func (p *probes) start(ctx context.Context, st *store, exclude int) {
	ctx, p.cancel = context.WithCancel(ctx)
	for n, cc := range p.conns {
		server := n / probesPerServer
		if server == exclude {
			continue
		}
		p.wg.Go(func() {
			c := st.put(fmt.Sprintf("probe%d", n), make([]byte, valueSize))
			for ctx.Err() == nil {
				start := time.Now()
				if err := st.invoke(ctx, cc, c, probeTimeout); err != nil {
					_ = sleep(ctx, probePause) // the loop condition checks ctx
					continue
				}
				p.mu.Lock()
				p.writes = append(p.writes, write{server: server, start: start, acked: time.Now()})
				p.mu.Unlock()
			}
		})
	}
}

// stop stops the probes and returns their acknowledged writes.
func (p *probes) stop() []write {
	p.cancel()
	p.wg.Wait()
	return p.writes
}

func (p *probes) close() error {
	p.stop()
	var errs []error
	for _, cc := range p.conns {
		errs = append(errs, cc.Close())
	}
	return errors.Join(errs...)
}

// firstAfter returns the first write acknowledged after the given time by server,
// or by any server if that is -1.
func (p *probes) firstAfter(at time.Time, server int) (first write, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range p.writes {
		if w.acked.After(at) && (server < 0 || w.server == server) && (!ok || w.acked.Before(first.acked)) {
			first, ok = w, true
		}
	}
	return first, ok
}
