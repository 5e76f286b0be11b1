//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"trivet/test/chaos/disk"
	"trivet/test/kit/devtest"
	"trivet/test/kit/fault"
	"trivet/test/kit/netsim"
)

const (
	day = 24 * time.Hour
	// dueForRenewal is a clock error at which certificates are renewed but have not expired.
	dueForRenewal = 280 * day
	// wrongClockTime gives a process the time to act on its clock.
	wrongClockTime = 20 * time.Second
)

// faultFile returns the faults of the processes with the given name.
func (r *run) faultFile(name string) devtest.FaultFile { return devtest.FaultsOf(r.cluster, name) }

// setsFaults returns an action that replaces the faults of the named processes.
func (r *run) setsFaults(f fault.Faults, names ...string) action {
	return apply(func(name string) error {
		r.logf("  set the faults of %s to %+v", name, f)
		return r.faultFile(name).Set(f)
	}, names...)
}

// withClock returns an action that runs f while the named processes have a wrong wall clock.
func (r *run) withClock(offset time.Duration, f action, names ...string) action {
	return steps(r.setsFaults(fault.Faults{ClockOffset: offset}, names...), f, r.setsFaults(fault.Faults{}, names...))
}

func (r *run) pickClockError() time.Duration {
	return pick(r, -day, -10*time.Minute, 3*time.Hour, 6*day, dueForRenewal)
}

// checkTime checks that the cluster dates a new token by the real time plus offset.
func (r *run) checkTime(ctx context.Context, offset time.Duration) error {
	const tolerance = time.Minute
	name := r.newName("guest")
	if out := r.query(ctx, "admin", "token", "create", "--role", "client", "--name", name); out.code != 0 {
		return errors.New(out.String())
	}
	var tokens struct {
		Items []struct {
			Name      string
			CreatedAt time.Time
		}
	}
	if err := r.query(ctx, "admin", "token", "list").decode(&tokens); err != nil {
		return err
	}
	for _, token := range tokens.Items {
		if token.Name != name {
			continue
		}
		if off := time.Until(token.CreatedAt); (off - offset).Abs() > tolerance {
			return fmt.Errorf("a new token is off by %s, want %s", off.Round(time.Second), offset)
		}
		return nil
	}
	return fmt.Errorf("the token of %s is not listed", name)
}

// recoversTime waits until a corrected clock has left nothing behind.
func (r *run) recoversTime(ctx context.Context) error {
	isRight := func(ctx context.Context) error { return r.checkTime(ctx, 0) }
	return sequence(ctx, r.awaitServers, r.eventually(CheckClock, isRight), r.awaitModel, r.serveUsers)
}

// leadWithWrongClock lets a server with a wrong clock lead while no majority can contradict it.
func (r *run) leadWithWrongClock(ctx context.Context) error {
	const offset = 3 * time.Hour
	wrong := pick(r, r.servers...)
	stopped := pick(r, r.others(wrong)...)
	r.allow(failsNew, isOutbound) // there is no leader during the restart
	r.allow(diverts, isTunneled)
	datesWrongly := steps(r.makesLeader(wrong), func(ctx context.Context) error { return r.checkTime(ctx, offset) })
	// The restart makes the server forget the clock of the stopped one.
	during := steps(apply(r.startServer, wrong), r.awaitServers, r.eventually(CheckFault, datesWrongly))
	return sequence(ctx, apply(r.killServer, stopped, wrong), r.withClock(offset, during, wrong.Name),
		apply(r.startServer, stopped), r.recoversTime)
}

func (r *run) makesLeader(s *server) action {
	return r.eventually(CheckFault, func(ctx context.Context) error {
		if leads, err := devtest.Metric(ctx, s.Process, "trivet_raft_is_leader"); err != nil || leads == 1 {
			return err
		}
		out := r.query(ctx, "admin", "server", "transfer", s.Name)
		if out.code != 0 {
			return errors.New(out.String())
		}
		return nil
	})
}

// skewServer gives one server a wrong clock. The others must go on, and it must return.
func (r *run) skewServer(ctx context.Context) error {
	s := r.pickBusyServer(ctx)
	r.allow(diverts, isTunneled) // its relay may refuse tickets
	during := steps(pause(wrongClockTime), r.notices(s.Name), r.serveUsers)
	return sequence(ctx, r.withClock(r.pickClockError(), during, s.Name), r.recoversTime)
}

// skewServers gives all servers the same wrong time, at which they renew their certificates.
func (r *run) skewServers(ctx context.Context) error {
	r.allow(damagesAnything, isTunneled)
	var names []string
	for _, s := range r.servers {
		names = append(names, s.Name)
	}
	restart := steps(apply(r.killServer, r.servers...), apply(r.startServer, r.servers...))
	during := steps(pick(r, restart, steps()), pause(wrongClockTime))
	return sequence(ctx, r.withClock(dueForRenewal, during, names...), pick(r, restart, steps()), r.recoversTime)
}

// skewNode may cost the node's tunnels, but no unmatched request.
func (r *run) skewNode(ctx context.Context) error {
	n := pick(r, r.nodes...)
	r.allow(damagesAnything, func(rt *route) bool { return n.carries(rt) && isTunneled(rt) })
	return sequence(ctx, r.withClock(r.pickClockError(), steps(pause(wrongClockTime), r.notices(n.Name)), n.Name), r.recoversTime)
}

// skewClient may cost only that client's connections.
func (r *run) skewClient(ctx context.Context) error {
	u := pick(r, r.users...)
	r.allow(damagesAnything, u.carries)
	return sequence(ctx, r.withClock(r.pickClockError(), steps(pause(wrongClockTime), r.useLogin, r.useIntercept), u.name), r.recoversTime)
}

func (r *run) findLeader(ctx context.Context) (leader *server, err error) {
	err = r.await(ctx, CheckStatus, func(ctx context.Context) error {
		for _, s := range r.workingServers() {
			if leads, _ := devtest.Metric(ctx, s.Process, "trivet_raft_is_leader"); leads == 1 {
				leader = s
				return nil
			}
		}
		return errors.New("no server leads")
	})
	return leader, err
}

// blockForwarding lets a follower hear the leader, but not connect to it.
func (r *run) blockForwarding(ctx context.Context) error {
	// Clients try the first server first.
	follower, leader := r.servers[0], pick(r, r.servers[1:]...)
	address, err := netip.ParseAddrPort(leader.Config.Advertise)
	if err != nil {
		return err
	}
	setRule := func(rule netsim.Rule) action {
		return r.setRule([]netsim.Pair{{From: follower.host.Name, To: leader.host.Name}}, rule)
	}
	unready := func(ctx context.Context) error {
		if checkReady(ctx, follower.Process) == nil {
			return fmt.Errorf("%s is ready, although it cannot reach the leader", follower.Name)
		}
		return nil
	}
	r.logf("  drop the packets from %s to %s", follower.Name, address)
	r.allow(diverts, isTunneled) // its relay cannot forward to the leader's
	return sequence(ctx, r.makesLeader(leader), setRule(netsim.Rule{CutPort: address.Port()}),
		r.eventually(CheckStatus, unready), r.notices(follower.Name), r.serveUsers, setRule(netsim.Rule{}))
}

// fillServerDisk also starts a server on its full disk, which must not make it panic.
func (r *run) fillServerDisk(ctx context.Context) error {
	s := r.pickBusyServer(ctx)
	r.logf("  fill the disk of %s", s.Name)
	s.mayExit = true
	offset := s.LogSize()
	didNotPanic := func(context.Context) error {
		log, err := s.LogSince(offset)
		if strings.Contains(log, "\ngoroutine ") {
			return &Violation{CheckProcesses, fmt.Sprintf("%s panicked: %s", s.Name, s.LogTail())}
		}
		return err
	}
	return sequence(ctx, apply(disk.Fill, r.diskOf(s)), r.notices(s.Name), r.serveUsers,
		apply(r.killServer, s), apply(r.startServer, s), r.serveUsers, didNotPanic, apply(disk.RemoveBallast, r.diskOf(s)))
}

// hangLeaderDisk checks that another server takes over, without a failed command.
func (r *run) hangLeaderDisk(ctx context.Context) error {
	s, err := r.findLeader(ctx)
	if err != nil {
		return err
	}
	return sequence(ctx, r.setsFaults(fault.Faults{StoreHang: true}, s.Name),
		r.writeKey, r.notices(s.Name), r.serveUsers, r.setsFaults(fault.Faults{}, s.Name))
}

// returnAfterRecovery starts the two servers that a recovery has removed, as systemd would.
// They must stop, and a node that restarts meanwhile must not follow them.
func (r *run) returnAfterRecovery(ctx context.Context) error {
	// Nodes and clients try the survivor last.
	survivor := r.servers[len(r.servers)-1]
	removed := r.others(survivor)
	r.allow(damagesAnything, isTunneled)
	return sequence(ctx, apply(r.killServer, removed...), r.recoversFrom(survivor), r.writeKey, r.awaitModel,
		apply(r.startServer, removed...), r.restartAnyNode, r.eventually(CheckProcesses, apply(checkExited, removed...)), r.serveUsers,
		r.joinsServer(nil), r.joinsServer(nil))
}
