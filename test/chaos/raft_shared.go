//go:build linux

// This file has the faults that all servers share.

package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/chaos/disk"
	"trivet/test/kit/fault"
)

const (
	// nearlyFull is the free space, in bytes, at which a server warns about its disk but can still use it.
	nearlyFull = 32 << 20
	// sharedDelay makes every disk slow, so that a leader would leave if the others had fast ones.
	sharedDelay = 600 * time.Millisecond
	// expiryTimeout is several times as long as the session of an agent that has exited lasts.
	expiryTimeout = 90 * time.Second
)

func (r *run) fillAllDisks(ctx context.Context) error {
	fill := func(s *server) error { return disk.FillUpTo(r.diskOf(s), nearlyFull) }
	free := func(s *server) error { return disk.RemoveBallast(r.diskOf(s)) }
	return sequence(ctx, apply(fill, r.servers...), r.holdShared, apply(free, r.servers...))
}

func (r *run) slowAllDisks(ctx context.Context) error {
	hold := action(r.holdShared)
	for _, s := range r.servers {
		inner := hold
		hold = func(ctx context.Context) error {
			return r.withFaults(ctx, s, fault.Faults{StoreDelay: sharedDelay}, inner)
		}
	}
	return hold(ctx)
}

// holdShared lets a fault of all servers last until an abandoned session has expired. That takes a leader
// that stays, because each new one grants every session its full time again.
func (r *run) holdShared(ctx context.Context) error {
	first, err := r.statusOf(ctx, r.target)
	if err != nil {
		return err
	}
	var session string
	abandon := func(ctx context.Context) (err error) {
		session, err = r.abandonSession(ctx)
		return err
	}
	hasExpired := func(ctx context.Context) error {
		// The fault does not reach all servers at the same moment, which may cause one election.
		if st, _ := r.statusOf(ctx, r.target); st.GetTerm() > first.GetTerm()+1 {
			return &Violation{CheckLeader, fmt.Sprintf("%d elections while all servers have the same fault", st.GetTerm()-first.GetTerm())}
		}
		resp, err := r.control(r.target).ListSessions(ctx, new(operatorv1.ListSessionsRequest))
		if err == nil && slices.ContainsFunc(resp.GetSessions(), func(s *operatorv1.Session) bool { return s.GetId() == session }) {
			return errors.New("the session of an agent that has exited does not expire")
		}
		return err
	}
	// The load gives up on slow writes, so opening the session shows that the cluster takes them.
	return sequence(ctx, r.within(healTimeout, CheckAvailability, abandon), r.within(expiryTimeout, CheckLeader, hasExpired))
}

// abandonSession acts as an agent that opens a session and exits.
func (r *run) abandonSession(ctx context.Context) (id string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, availableTimeout)
	defer cancel()
	uid := fmt.Sprintf("abandoned-%x", r.rnd.Uint64())
	conns, done, err := r.dialer.Agent("chaos", "abandoned", uid)
	if err != nil {
		return "", err
	}
	defer done()
	api := managersvc.NewManagerClient(conns[slices.Index(r.servers, r.target)])
	session, err := api.ArriveAsAgent(ctx, &manager.AgentInfo{
		Name: "abandoned", Namespace: "chaos", Kind: "Deployment", PodName: uid, PodUid: uid, Product: "chaos", Version: "v2.20.0",
		Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: "chaos", Version: "v2.20.0"}},
	})
	if err != nil {
		return "", err
	}
	stream, err := api.WatchIntercepts(ctx, session)
	if err == nil {
		_, err = stream.Recv()
	}
	return session.GetSessionId(), err
}
