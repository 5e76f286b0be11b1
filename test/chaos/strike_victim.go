//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/netsim"
)

// slowLink gives each exchange an inside. A transfer of the state takes about half a second.
var slowLink = netsim.Rule{Rate: 4e6, Delay: time.Millisecond}

// A means is what a strike does to its victims.
type means string

const (
	kill   means = "kill"
	freeze means = "freeze"
	// cutOff drops a host's packets while its process lives on.
	cutOff means = "cut off"
	// powerOff kills a process after cutting it off, so that its peers get no FIN.
	powerOff means = "power off"
)

// A victim is a server or the operator's command.
type victim struct {
	role    string
	process *launch.Process
	host    *netsim.Host
	// server is nil for the command.
	server *server
}

// A blow is what the seed has chosen for a strike, besides its moment.
type blow struct {
	means means
	// candidates are in the order of preference. The first that runs at the moment is the target.
	candidates []victim
	hitsAll    bool
	// victims are those that were hit, in the order of their return. The first numEarly of them return before the checks.
	victims  []victim
	numEarly int
}

// planBlow must be called before the operation begins, while the roles are known.
func (r *run) planBlow() *blow {
	b := &blow{means: pick(r, kill, freeze, cutOff, powerOff, powerOff, powerOff), hitsAll: pick(r, true, false)}
	if r.rootless {
		b.means = map[means]means{kill: kill, freeze: freeze, cutOff: freeze, powerOff: kill}[b.means]
	}
	if r.op.offline != nil {
		b.means = powerOff // nobody is waiting for the victim
	}
	var leader []victim
	for _, s := range r.servers {
		v := victim{"follower", s.Process, s.host, s}
		switch s {
		case r.op.subject:
			v.role = "starting"
		case r.leader:
			v.role = "leader"
			leader = append(leader, v)
		}
		b.candidates = append(b.candidates, v)
	}
	b.candidates = append(b.candidates, victim{"command", r.struckCommand.Process, r.desk, nil})
	r.rnd.Shuffle(len(b.candidates), func(i, j int) { b.candidates[i], b.candidates[j] = b.candidates[j], b.candidates[i] })
	// The leader takes part in everything, and may know what no other server does. That matters most if it returns last.
	preferred := pick(r, leader, nil, nil)
	if b.hitsAll {
		preferred = pick(r, leader, leader, nil)
	}
	b.candidates = slices.Concat(preferred, b.candidates)
	return b
}

// selectVictims returns false if no candidate runs.
func (b *blow) selectVictims() bool {
	for _, v := range b.candidates {
		isSpared := len(b.victims) > 0 && (!b.hitsAll || slices.Contains(b.victims, v))
		if v.process.Running() && !isSpared {
			b.victims = append(b.victims, v)
		}
	}
	// The target returns last.
	slices.Reverse(b.victims)
	return len(b.victims) > 0
}

func (b *blow) String() string {
	target := b.victims[len(b.victims)-1]
	text := fmt.Sprintf("%s %s (%s)", b.means, target.process.Name, target.role)
	if len(b.victims) > 1 {
		text += " and all others"
	}
	return text
}

// deliver hits all victims before it waits for any of them.
func (r *run) deliver(b *blow) (err error) {
	if b.means == cutOff || b.means == powerOff {
		for _, v := range b.victims {
			r.cutHosts[v.host] = true
		}
		err = r.setLinks()
	}
	signal := map[means]syscall.Signal{kill: syscall.SIGKILL, freeze: syscall.SIGSTOP, powerOff: syscall.SIGKILL}[b.means]
	for _, v := range b.victims {
		err = errors.Join(err, v.process.Signal(signal))
		if v.server != nil {
			v.server.down = true
		}
	}
	for _, v := range b.victims {
		if signal == syscall.SIGKILL {
			<-v.process.Done()
		}
	}
	return err
}

// planReturn leaves the target down during the checks, unless the quorum needs it. After a
// strike against all, the others then elect a leader without it, or it returns with them.
func (r *run) planReturn(b *blow) {
	target := b.victims[len(b.victims)-1]
	isJoining := r.op.joins && target.server == r.op.subject
	isSpare := !r.op.lacksSpare || target.server == nil || isJoining
	returnsWithAll := len(b.victims) > 1 && r.rnd.IntN(4) == 0
	b.numEarly = len(b.victims)
	if isSpare && !returnsWithAll && r.op.offline == nil {
		b.numEarly--
	}
}

// revive returns an action that ends the strike for each victim in turn. A command does not go on.
func (r *run) revive(victims []victim) action {
	return apply(func(v victim) (err error) {
		r.logf("  revive %s", v.process.Name)
		if v.server == nil {
			err = killIfRunning(v.process)
		}
		delete(r.cutHosts, v.host)
		err = errors.Join(err, r.setLinks())
		switch {
		case v.server == nil:
			return err
		case !v.process.Running():
			return errors.Join(err, r.startServer(v.server))
		}
		v.server.down = false
		return errors.Join(err, v.process.Signal(syscall.SIGCONT))
	}, victims...)
}

// setLinks cuts the links of r.cutHosts, and slows down all others but those of the load.
func (r *run) setLinks() (err error) {
	for i, a := range r.hosts {
		for _, b := range r.hosts[:i] {
			rule := slowLink
			switch {
			case r.cutHosts[a] || r.cutHosts[b]:
				rule = cut
			case a == r.callers || b == r.callers:
				rule = netsim.Rule{}
			}
			err = errors.Join(err, r.net.SetBoth(a.Name, b.Name, rule))
		}
	}
	return err
}

// holdAll lets a strike against all last, for less or more than an election timeout.
func (r *run) holdAll(ctx context.Context) error {
	return pause(r.between(100*time.Millisecond, 2*time.Second))(ctx)
}
