// Package plaingrpc implements the Tunnel RPC of the Telepresence contract with only grpc-go and the
// generated code, for the tunnel benchmark.
//
// A [Client] is what a user writes after reading examples/python/intercept.py, and has grpc-go's
// defaults. A [Relay] and an [Agent] can replace trivet's server and node under that client. They
// have the same TLS, but no sessions, permissions, timeouts or metrics, so they show what the
// protocol itself costs.
package plaingrpc

import (
	"context"
	"encoding/json"
	"errors"
)

// A Program has one of its fields set. Each runs in a process of its own, so that its CPU time
// and memory can be measured.
type Program struct {
	Client *Client
	Relay  *Relay
	Agent  *Agent
}

// Run runs the Program that is encoded as JSON in program, until ctx is done.
func Run(ctx context.Context, program string) error {
	var p Program
	if err := json.Unmarshal([]byte(program), &p); err != nil {
		return err
	}
	err := errors.New("the program is empty")
	switch {
	case p.Client != nil:
		err = p.Client.run(ctx)
	case p.Relay != nil:
		err = p.Relay.run(ctx)
	case p.Agent != nil:
		err = p.Agent.run(ctx)
	}
	if ctx.Err() != nil {
		return nil
	}
	return err
}
