//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/auth/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	// writePause is the usual time between the starts of two writes, and thus the resolution of an outage.
	writePause = 100 * time.Millisecond
	// callTimeout bounds a call of the load, and with writePause the number of calls in flight.
	callTimeout = 3 * time.Second
)

// An operatorCall uses the API of one server.
type operatorCall = func(context.Context, operatorsvc.OperatorClient) error

// callServer tries a call with each of the load's identities, until it succeeds.
func (r *run) callServer(ctx context.Context, s *server, call operatorCall) error {
	conns, err := r.connectWriters(s)
	for _, conn := range conns {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		callErr := call(ctx, operatorsvc.NewOperatorClient(conn))
		cancel()
		if callErr == nil {
			return nil
		}
		err = errors.Join(err, fmt.Errorf("call %s: %w", s.Name, callErr))
	}
	return err
}

// connectWriters returns a connection to s for each of the load's identities.
func (r *run) connectWriters(s *server) ([]*grpc.ClientConn, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, u := range r.writers[len(r.writerConns[s]):] {
		source, err := pki.OpenSource(u.credentials)
		if err != nil {
			return nil, err
		}
		r.writerConns[s] = append(r.writerConns[s], dialServer(r.callers.NS, s.Config.Advertise, source))
	}
	return r.writerConns[s], nil
}

// setWriters sets the load's identities. It closes their connections, so that no earlier fault delays a call.
func (r *run) setWriters(writers ...*user) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, conns := range r.writerConns {
		for _, conn := range conns {
			_ = conn.Close() // fails only if already closed
		}
	}
	r.writers, r.writerConns = writers, map[*server][]*grpc.ClientConn{}
}

func put(key string, value []byte) operatorCall {
	return func(ctx context.Context, c operatorsvc.OperatorClient) error {
		_, err := c.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: key, Value: value})
		return err
	}
}

// startWrites writes through each running server in turn. No write waits for another, so a silent server hides no other.
func (r *run) startWrites(context.Context) error {
	n := 0
	r.repeat(writePause, func(ctx context.Context) {
		r.mu.Lock()
		running := slices.DeleteFunc(slices.Clone(r.started), func(s *server) bool { return !s.Running() })
		r.mu.Unlock()
		if len(running) == 0 {
			return
		}
		n++
		s, key, called := running[n%len(running)], fmt.Sprint("custom/write-", n), time.Now()
		r.wg.Go(func() {
			if r.callServer(ctx, s, put(key, []byte("value"))) == nil {
				r.ledger.record(key, called)
			}
		})
	})
	return nil
}

// listKeys returns the keys that s has, in a linearizable read.
func (r *run) listKeys(ctx context.Context, s *server) (keys map[string]bool, err error) {
	err = r.callServer(ctx, s, func(ctx context.Context, c operatorsvc.OperatorClient) error {
		keys = map[string]bool{}
		for page := new(operatorv1.Page); ; {
			resp, err := c.ListConfig(ctx, &operatorv1.ListConfigRequest{Page: page})
			for _, entry := range resp.GetKeys() {
				keys[entry.GetKey()] = true
			}
			page.Token = resp.GetNextPageToken()
			if page.GetToken() == "" {
				return err
			}
		}
	})
	return keys, err
}

// checkLedger reads the acknowledged writes from each of the servers.
func (r *run) checkLedger(ctx context.Context, servers []*server, back *rollback) error {
	for _, s := range servers {
		err := r.await(ctx, CheckRecovery, func(ctx context.Context) error {
			writes := r.ledger.list()
			keys, err := r.listKeys(ctx, s)
			if err != nil {
				return err
			}
			if err := judgeKeys(keys, writes, back); err != nil {
				return &Violation{CheckWrites, fmt.Sprintf("on %s, %v", s.Name, err)}
			}
			r.count(string(CheckWrites), len(writes))
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
