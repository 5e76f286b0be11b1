//go:build linux

package engine

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fixture is an engine with a fake replica and fake peers.
type fixture struct {
	*Engine
	t testing.TB

	mu           sync.Mutex
	leader       string // "" none, "self", or a peer's address
	peers        map[string]*peer
	propose      func(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error)
	read         func(ctx context.Context) (uint64, error)
	applied      uint64
	advanced     chan struct{}
	proposed     []*commandv1.Command // every command of every attempt
	writeTargets []string             // target of each write attempt
	readTargets  []string             // target of each read query
}

// A peer is a fake server. Nil handlers return ErrNotLeader.
type peer struct {
	peersvc.PeerClient
	r       *fixture
	address string
	propose func(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error)
	read    func(ctx context.Context) (uint64, error)
	touch   func(ctx context.Context, touches []*peerv1.Touch) error
	// unknown lists the sessions that Touch reports as unknown.
	unknown []string
}

const bootID = "boot"

// withFixture runs f in a synctest bubble.
func withFixture(t *testing.T, f func(t *testing.T, r *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		r := &fixture{t: t, peers: make(map[string]*peer), advanced: make(chan struct{})}
		r.Engine = New(Config{Replica: (*fakeReplica)(r), Peers: (*fakePeers)(r), Machine: fsm.New(fsm.Options{}), BootID: bootID})
		defer r.Close()
		f(t, r)
	})
}

func (r *fixture) addPeer(address string) *peer {
	p := &peer{r: r, address: address}
	r.mu.Lock()
	r.peers[address] = p
	r.mu.Unlock()
	return p
}

func (r *fixture) setLeader(id string) {
	r.mu.Lock()
	r.leader = id
	r.mu.Unlock()
	r.LeaderChanged()
}

// apply sets the locally applied revision.
func (r *fixture) apply(revision uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.applied = revision
	close(r.advanced)
	r.advanced = make(chan struct{})
}

func (r *fixture) attempts() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]string(nil), r.writeTargets...)
}

func (r *fixture) queries() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]string(nil), r.readTargets...)
}

func (r *fixture) recordAttempt(where string, cmds []*commandv1.Command) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.writeTargets = append(r.writeTargets, where)
	r.proposed = append(r.proposed, cmds...)
}

// fakeReplica implements Replica.
type fakeReplica fixture

func (f *fakeReplica) ID() string { return "self" }

func (f *fakeReplica) IsLeader() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.leader == "self"
}

func (f *fakeReplica) Leader() (id, address string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.leader, f.leader
}

func (f *fakeReplica) Term() uint64 { return 1 }

func (*fakeReplica) Applied() replica.Position { return replica.Position{} }

func (*fakeReplica) NoteCommit(replica.Position) {}

func (f *fakeReplica) Propose(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
	(*fixture)(f).recordAttempt("self", cmds)
	if f.propose == nil {
		return nil, replica.ErrNotLeader
	}
	return f.propose(ctx, cmds)
}

func (f *fakeReplica) ReadRevision(ctx context.Context) (uint64, error) {
	f.mu.Lock()
	f.readTargets = append(f.readTargets, "self")
	f.mu.Unlock()
	if f.read == nil {
		return 0, replica.ErrNotLeader
	}
	return f.read(ctx)
}

func (f *fakeReplica) WaitRevision(ctx context.Context, revision uint64) error {
	for {
		f.mu.Lock()
		have, moved := f.applied, f.advanced
		f.mu.Unlock()
		if have >= revision {
			return nil
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// fakePeers implements Peers.
type fakePeers fixture

func (f *fakePeers) Client(address string) (peersvc.PeerClient, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if p := f.peers[address]; p != nil {
		return p, nil
	}
	return nil, errors.New("no such server")
}

func (p *peer) Propose(ctx context.Context, req *peerv1.ProposeRequest, _ ...grpc.CallOption) (*peerv1.ProposeResponse, error) {
	p.r.recordAttempt(p.address, req.GetCommands())
	if p.propose == nil {
		return nil, onWire(replica.ErrNotLeader)
	}
	res, err := p.propose(ctx, req.GetCommands())
	if err != nil {
		return nil, onWire(err)
	}
	return &peerv1.ProposeResponse{Results: res}, nil
}

func (p *peer) ReadRevision(ctx context.Context, _ *peerv1.ReadRevisionRequest, _ ...grpc.CallOption) (*peerv1.ReadRevisionResponse, error) {
	p.r.mu.Lock()
	p.r.readTargets = append(p.r.readTargets, p.address)
	p.r.mu.Unlock()
	if p.read == nil {
		return nil, onWire(replica.ErrNotLeader)
	}
	rev, err := p.read(ctx)
	return &peerv1.ReadRevisionResponse{Revision: rev}, onWire(err)
}

func (p *peer) Touch(ctx context.Context, req *peerv1.TouchRequest, _ ...grpc.CallOption) (*peerv1.TouchResponse, error) {
	if p.touch == nil {
		return nil, onWire(replica.ErrNotLeader)
	}
	return &peerv1.TouchResponse{Unknown: p.unknown}, onWire(p.touch(ctx, req.GetTouches()))
}

// hang blocks until ctx is done.
func hang(ctx context.Context, _ []*commandv1.Command) ([]*commandv1.Result, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// acceptFrom returns a handler that assigns consecutive revisions starting at
// first.
func acceptFrom(first uint64) func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
	return func(_ context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
		out := make([]*commandv1.Result, len(cmds))
		for i := range out {
			out[i] = &commandv1.Result{Revision: first + uint64(i)}
		}
		return out, nil
	}
}

func put(key string) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: key}}}
}

// measure returns the virtual time that f takes.
func measure(f func()) time.Duration {
	begin := time.Now()
	f()
	return time.Since(begin)
}
