//go:build linux

package containerd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"sync"
	"time"
)

const (
	// Environments are kept up to these sizes for each Kubernetes namespace and in total, and
	// are otherwise loaded on demand.
	maxTenantEnvBytes, maxEnvBytes = 4 << 20, 32 << 20
	// maxTenantSpecBytes limits the ports, mounts and groups of a namespace's containers. Nor
	// may they take more of maxSpecBytes than they leave free.
	maxTenantSpecBytes, maxSpecBytes = 8 << 20, 64 << 20
	// entryBytes and portBytes are about the memory that an element takes besides its text.
	entryBytes, portBytes = 48, 112
	// tenantWait limits the wait for the other environments of the same namespace.
	tenantWait = 2 * time.Second
)

var errTenantFull = errors.New("the ports and mounts of its namespace's containers exceed their share of this node's memory")

// measure sets the sizes of r.
func (r *record) measure() {
	for _, entry := range r.Env.Entries {
		r.envBytes += entryBytes + len(entry)
	}
	for _, p := range r.Ports {
		r.specBytes += portBytes + len(p.Name)
	}
	for _, m := range r.Mounts {
		r.specBytes += entryBytes + len(m)
	}
	if r.Files == nil {
		return
	}
	r.specBytes += 4 * cap(r.Files.Groups)
	for destination, source := range r.Files.Sources {
		r.specBytes += entryBytes + len(destination) + len(source)
	}
}

// fitRecord returns r without the parts for which the other records leave no room.
func fitRecord(r *record, others iter.Seq[*record]) *record {
	fitted := *r
	env, tenantEnv, spec, tenantSpec := r.envBytes, r.envBytes, r.specBytes, r.specBytes
	for o := range others {
		env, spec = env+o.envBytes, spec+o.specBytes
		if o.tenant() == r.tenant() {
			tenantEnv, tenantSpec = tenantEnv+o.envBytes, tenantSpec+o.specBytes
		}
	}
	if env > maxEnvBytes || tenantEnv > maxTenantEnvBytes {
		fitted.Env.Entries, fitted.envBytes = nil, 0
	}
	if tenantSpec > min(maxTenantSpecBytes, maxSpecBytes-spec) {
		fitted.Ports, fitted.Mounts, fitted.Files, fitted.specBytes, fitted.problem = nil, nil, nil, 0, errTenantFull
	}
	return &fitted
}

// loadEnv reads an environment that was not kept. It waits for at most one of each other tenant.
func (s *Source) loadEnv(k key, tenant string) ([]string, error) {
	ctx, cancel := context.WithTimeout(s.store.ctx, tenantWait)
	defer cancel()
	release, err := s.envTurns.take(ctx, tenant)
	if err != nil {
		return nil, fmt.Errorf("wait for the other large environments of its namespace: %w", err)
	}
	defer release()
	ctx, cancel = context.WithTimeout(s.store.ctx, s.cfg.Timeout)
	defer cancel()
	if err := takeTurn(ctx, s.store.largeTurn); err != nil {
		return nil, fmt.Errorf("wait for other large containers: %w", err)
	}
	defer func() { <-s.store.largeTurn }()
	c, err := s.store.get(ctx, k, maxBytes)
	if err != nil {
		return nil, fmt.Errorf("read it from containerd: %w", err)
	}
	var spec runtimeSpec
	err = json.Unmarshal(c.GetSpec().GetValue(), &spec)
	return spec.Process.Env, err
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

// turns is a mutex for each tenant. The zero value is ready to use.
type turns struct {
	held sync.Map // of a channel that is closed on release, by tenant
}

func (t *turns) take(ctx context.Context, tenant string) (release func(), _ error) {
	own := make(chan struct{})
	for {
		other, busy := t.held.LoadOrStore(tenant, own)
		if !busy {
			return func() {
				t.held.Delete(tenant)
				close(own)
			}, nil
		}
		select {
		case <-other.(chan struct{}):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
