//go:build linux

// Package nodestream runs a server's end of the streams on which nodes follow the replicated state.
//
// [Stream] is the loop of every such stream. [Modules] turns a node's module assignments and
// results into commands, for both trivet's nodes (package nodeapi) and Tricorder's agents
// (package tricorder).
package nodestream

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/engine"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ErrStopping ends the streams of a server that shuts down.
var ErrStopping = errs.Errorf(codes.Unavailable, "this server is shutting down").WithHint("reconnect to another server")

// ErrPing is the result of [Stream.Receive] for a ping. It does not end the stream.
var ErrPing = errors.New("ping")

// Attach counts a node's stream as connected until detach is called or ctx is done. A handler that hangs
// must not outlast its stream there, or the node's next daemon would be refused as a copy.
func Attach(ctx context.Context, registry *presence.Registry, id string) (detach func()) {
	closeOwner := registry.OpenOwner(id)
	detach = func() { closeOwner(false) }
	context.AfterFunc(ctx, detach)
	return detach
}

// Core is the part of the engine that streams use.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// A Stream keeps one node up to date. An error from any of its functions ends it.
type Stream struct {
	Core Core
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
	// Node and Affects select the events that must cause an update, as in [fsm.Cursor.WaitFor].
	Node    string
	Affects func(*fsm.Root, fsm.Event) bool
	// Timer, if set, also causes updates.
	Timer <-chan time.Time
	// Update sends what has changed for the node, which may be nothing. The first batch has Resync set.
	Update func(fsm.Batch) error
	// Receive waits for one message and handles it, concurrently with Update. It returns io.EOF after the
	// last one. A call may outlast Run, and must end when the gRPC handler has returned.
	Receive func() error
	// Pong answers a message for which Receive has returned [ErrPing]. It is called between updates, so the
	// answer shows the node that neither direction hangs.
	Pong func() error
}

// Run serves the stream until it ends. It returns nil if the node has closed it.
func (s Stream) Run(ctx context.Context) error {
	recvErr, pings := make(chan error, 1), make(chan struct{}, 1)
	go func() { recvErr <- s.receiveAll(pings) }()
	first := fsm.Batch{Root: s.Core.Root(), Resync: true}
	cursor := s.Core.WatchFrom(first.Root)
	err := s.Update(first)
	changed := cursor.WaitFor(s.Node, s.Affects)
	for err == nil {
		select {
		case <-changed:
		case <-s.Timer:
		case <-pings:
			err = s.Pong()
			continue
		case err := <-recvErr:
			return err
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.Stopping:
			return ErrStopping
		}
		err = s.Update(cursor.Next())
		changed = cursor.WaitFor(s.Node, s.Affects)
	}
	return err
}

func (s Stream) receiveAll(pings chan<- struct{}) (err error) {
	defer panics.RecoverTo(&err)
	for {
		switch err := s.Receive(); {
		case errors.Is(err, ErrPing):
			select {
			case pings <- struct{}{}:
			default: // one answer will do
			}
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}
	}
}
