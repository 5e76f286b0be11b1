//go:build linux

// Package devtest inspects and changes a development cluster for tests.
package devtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const pollInterval = 20 * time.Millisecond

// Operators holds a separate operator connection to each server, so that their
// responses can be compared.
type Operators struct {
	env *devenv.Env
	// Clients are in the order of Env.Servers.
	Clients []operatorsvc.OperatorClient
	pools   []*client.Pool
}

// Connect connects to every server. The caller must close the result.
func Connect(ctx context.Context, e *devenv.Env) (*Operators, error) {
	file, err := client.LoadFile(e.ContextFile)
	if err != nil {
		return nil, err
	}
	c, err := file.Get("dev-operator")
	if err != nil {
		return nil, err
	}
	o := &Operators{env: e}
	for _, address := range e.Addresses {
		c.Servers = []string{address}
		c.Pinned = true
		pool, err := client.Dial(ctx, c, client.Options{})
		if err != nil {
			o.Close()
			return nil, err
		}
		o.pools = append(o.pools, pool)
		o.Clients = append(o.Clients, operatorsvc.NewOperatorClient(pool))
	}
	return o, nil
}

// Close closes the connections.
func (o *Operators) Close() {
	for _, p := range o.pools {
		p.Close()
	}
}

// Leader waits until a running server is reported as the leader and returns its
// index.
func (o *Operators) Leader(ctx context.Context) (int, error) {
	for {
		leader, err := o.findLeader(ctx)
		if err != nil {
			return 0, err
		}
		if leader >= 0 {
			return leader, nil
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return 0, fmt.Errorf("wait for a leader: %w", ctx.Err())
		}
	}
}

// findLeader asks each running server once. It returns -1 if none names a running leader.
func (o *Operators) findLeader(ctx context.Context) (int, error) {
	for i, p := range o.env.Servers {
		if !p.Running() {
			continue
		}
		st, err := o.Clients[i].Status(ctx, &operatorv1.StatusRequest{})
		if errs.Code(err) == codes.Unavailable {
			continue // not yet reconnected after a restart
		}
		if err != nil {
			return 0, fmt.Errorf("get status of %s: %w", p.Name, err)
		}
		for j, q := range o.env.Servers {
			if q.Name == st.GetLeader() && q.Running() {
				return j, nil
			}
		}
	}
	return -1, nil
}

// FirstWrite retries a write on every running server except dead and returns the
// time of the first acknowledgment.
func (o *Operators) FirstWrite(ctx context.Context, dead int) (time.Time, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		at  time.Time
		err error
	}
	results := make(chan result, len(o.Clients))
	n := 0
	for i, op := range o.Clients {
		if i == dead || !o.env.Servers[i].Running() {
			continue
		}
		n++
		go func() {
			at, err := writeUntilAcked(ctx, op)
			results <- result{at, err}
		}()
	}
	var first time.Time
	var errs []error
	for range n {
		r := <-results
		if r.err != nil {
			errs = append(errs, r.err)
		} else if first.IsZero() || r.at.Before(first) {
			first = r.at
			cancel()
		}
	}
	if first.IsZero() {
		return first, fmt.Errorf("no write was acknowledged: %w", errors.Join(errs...))
	}
	return first, nil
}

// probeValue has the same size as the values written by the benchmarks.
var probeValue = bytes.Repeat([]byte("x"), 256)

func writeUntilAcked(ctx context.Context, op operatorsvc.OperatorClient) (time.Time, error) {
	for {
		_, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "probe", Value: probeValue})
		if err == nil {
			return time.Now(), nil
		}
		if ctx.Err() != nil {
			return time.Time{}, err
		}
	}
}

// SameState waits until all running servers are at the same revision and returns
// it. It returns an error if their state digests then differ.
func (o *Operators) SameState(ctx context.Context) (revision uint64, err error) {
	for {
		same, rev, err := o.compareDigests(ctx)
		if err != nil || same {
			return rev, err
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return 0, fmt.Errorf("wait for servers to reach the same revision: %w", ctx.Err())
		}
	}
}

func (o *Operators) compareDigests(ctx context.Context) (same bool, revision uint64, err error) {
	var first *operatorv1.DigestResponse
	for i, op := range o.Clients {
		if !o.env.Servers[i].Running() {
			continue
		}
		got, err := op.Digest(ctx, &operatorv1.DigestRequest{})
		if errs.Code(err) == codes.Unavailable {
			return false, 0, nil // not yet reconnected after a restart
		}
		if err != nil {
			return false, 0, fmt.Errorf("get state digest of %s: %w", o.env.Servers[i].Name, err)
		}
		switch {
		case first == nil:
			first = got
		case got.GetRevision() != first.GetRevision():
			return false, 0, nil
		case !bytes.Equal(got.GetDigest(), first.GetDigest()):
			return false, 0, fmt.Errorf("digests differ at revision %d: %s has %x, %s has %x", got.GetRevision(),
				first.GetServer(), first.GetDigest(), got.GetServer(), got.GetDigest())
		}
	}
	return true, first.GetRevision(), nil
}
