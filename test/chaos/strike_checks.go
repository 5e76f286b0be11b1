//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"trivet/dev/launch"
	"trivet/internal/auth/provision"
)

const (
	defaultMaxOutage = 5 * time.Second
	// settleTimeout is the time for which doctor may complain before its hints are followed.
	settleTimeout = 15 * time.Second
)

var (
	// discardHint matches advice that costs a server its data. No strike damages any, so the cluster needs it all.
	discardHint = regexp.MustCompile(`\b(empty|wipe|delete|remove|move) (its|their|the)\b[^;,]* data|admin server recover`)
	// commandHint matches a suggested command without a placeholder.
	commandHint = regexp.MustCompile("run `trivet ([^`A-Z]+)`")
)

// checkStruck judges the cluster while the target is still down, repeats the command, and judges it again with all servers.
func (r *run) checkStruck(ctx context.Context, b *blow) error {
	r.planReturn(b)
	early, late := b.victims[:b.numEarly], b.victims[b.numEarly:]
	if len(early) > 0 {
		if err := sequence(ctx, r.holdAll, r.revive(early), r.resumeOffline, r.awaitListening); err != nil {
			return err
		}
		r.setWriters(r.writers...)
	}
	quorumUp := time.Now()
	checkOutage := func(ctx context.Context) error { return r.checkOutage(ctx, quorumUp) }
	complete := steps(r.repeatCommand, r.checkCompleted)
	repair := steps(complete, r.revive(late))
	if r.mustAwait(late) {
		repair = steps(r.revive(late), complete)
	}
	return sequence(ctx, checkOutage, r.awaitEnd(late), r.checkInterrupted, repair,
		r.followDoctor, r.checkWrites, r.checkUsers, checkOutage, r.tidy)
}

// awaitListening waits until the working servers have booted. Only then is a quorum up.
func (r *run) awaitListening(ctx context.Context) error {
	return r.await(ctx, CheckProcesses, apply(func(s *server) error { return s.checkListening(ctx) }, r.workingServers()...))
}

// mustAwait reports whether the operation cannot be completed while the victims are down.
func (r *run) mustAwait(victims []victim) bool {
	return slices.ContainsFunc(victims, func(v victim) bool { return v.server != nil && (r.op.needsAll || v.server == r.op.subject) })
}

// resumeOffline completes an offline command. Half of the time, the server has first started by itself, as after a power loss.
func (r *run) resumeOffline(ctx context.Context) error {
	s := r.op.offline
	if s == nil {
		return nil
	}
	if pick(r, true, false) {
		if err := r.startServer(s); err != nil {
			return err
		}
		// It may refuse to start.
		_ = s.WaitUntil(ctx, func() error { return s.checkListening(ctx) })
		s.down = true
		if err := s.Stop(); err != nil {
			return err
		}
	}
	r.newStruckCommand()
	return sequence(ctx, r.awaitCommand, r.startOffline)
}

// checkOutage waits for a new write, and then judges the longest time without one since the quorum has been up.
func (r *run) checkOutage(ctx context.Context, quorumUp time.Time) error {
	now := time.Now()
	err := r.await(ctx, CheckAvailability, func(context.Context) error {
		if !slices.ContainsFunc(r.ledger.list(), func(w write) bool { return w.called.After(now) }) {
			return errors.New("no write is acknowledged, although a quorum is up")
		}
		return nil
	})
	outage := findOutage(r.ledger.list(), quorumUp, time.Now())
	r.currentStrike().Outage = outage
	if err == nil && outage > cmp.Or(r.MaxOutage, defaultMaxOutage) {
		return &Violation{CheckAvailability, fmt.Sprintf("no write for %s, although a quorum was up", outage.Round(time.Millisecond))}
	}
	return err
}

// awaitEnd returns an action that waits for the command to end, unless it is one of the victims.
func (r *run) awaitEnd(victims []victim) action {
	return func(ctx context.Context) error {
		c := r.struckCommand
		if c.PID() == 0 || slices.ContainsFunc(victims, func(v victim) bool { return v.server == nil }) {
			return nil
		}
		err := r.await(ctx, CheckCommands, func(context.Context) error {
			if c.Running() {
				return errors.New("the interrupted command still waits, although a quorum is up")
			}
			return nil
		})
		if err == nil {
			r.logf("  the command ended with %s: %s", c.ExitState(), strings.TrimSpace(c.stderr.String()))
		}
		return err
	}
}

// checkInterrupted checks what must hold whether or not the operation has happened.
func (r *run) checkInterrupted(ctx context.Context) error {
	op, members := r.op, r.workingServers()
	if op.joins {
		members = slices.DeleteFunc(members, func(s *server) bool { return s == op.subject })
	}
	back := op.rollback
	if back != nil && r.struckCommand.hasSucceeded() {
		back.happened = true
	}
	// The second round finds a server that lacks a restore which a later one has.
	if err := r.checkLedger(ctx, slices.Repeat(members, 2), back); err != nil {
		return err
	}
	if _, _, err := r.diagnose(ctx); errors.As(err, new(*Violation)) {
		return err
	}
	if back != nil && back.fromEmpty && !back.happened {
		return nil // an empty cluster serves nobody
	}
	return r.checkUsers(ctx)
}

// repeatCommand runs the interrupted command again, unless it has succeeded.
func (r *run) repeatCommand(ctx context.Context) error {
	if r.op.args == nil || r.struckCommand.hasSucceeded() || r.op.hasOutput() {
		return nil
	}
	// A second retirement keeps only the certificate that the operator has now.
	defer r.setWriters(r.writers...)
	return r.await(ctx, CheckCommands, r.succeeds(r.operator, r.op.args...))
}

// succeeds returns a probe that runs a command.
func (r *run) succeeds(u *user, args ...string) action {
	return func(ctx context.Context) error {
		out := r.runAs(ctx, u, args...)
		r.logf("  as %s, %.400s", u.name, out)
		if out.code != 0 {
			return errors.New(out.String())
		}
		return nil
	}
}

// checkCompleted checks the effect of an operation whose command has succeeded.
func (r *run) checkCompleted(ctx context.Context) error {
	back := r.op.rollback
	if back != nil {
		back.happened = true
	}
	if err := r.checkLedger(ctx, r.workingServers(), back); err != nil {
		return err
	}
	if back != nil {
		r.ledger.excuse(back.saving)
	}
	if r.op.verify == nil {
		return nil
	}
	return r.op.verify(ctx)
}

// checkWrites finds a server that has missed a completed operation, or has undone later writes on its return.
func (r *run) checkWrites(ctx context.Context) error {
	if err := r.checkLedger(ctx, r.servers, nil); err != nil || r.op.rollback == nil {
		return err
	}
	return r.checkLedger(ctx, r.servers, r.op.rollback)
}

// checkUsers checks that the operator's intercept still works, and that the node follows a new intercept of the developer.
func (r *run) checkUsers(ctx context.Context) error {
	isReached := func(ctx context.Context) error {
		c, err := r.reachBackend(ctx, r.newInterceptRoute(r.operator, r.nodes[0]))
		if err == nil {
			c.close()
		}
		return err
	}
	visit := func(ctx context.Context) error { return r.interceptAs(ctx, r.developer) }
	return sequence(ctx, r.eventually(CheckStatus, r.checkIntercepts), r.eventually(CheckTraffic, isReached),
		r.eventually(CheckCommands, r.admitDeveloper), visit, apply(r.stopUser, r.developer))
}

// admitDeveloper is a probe that gives the developer new credentials if the operation has revoked the old ones.
func (r *run) admitDeveloper(ctx context.Context) error {
	u := r.developer
	err := r.succeeds(u, "list")(ctx)
	if err == nil || !r.op.revokes {
		return err
	}
	removeErr := os.RemoveAll(u.credentials)
	_, issueErr := r.cluster.Issue(provision.ClientsDir, u.name)
	return errors.Join(err, removeErr, issueErr, r.writeContext(u))
}

// interceptAs starts an intercept of the requests for u.
func (r *run) interceptAs(ctx context.Context, u *user) error {
	// A process that another cluster forks meanwhile would keep the probed port busy until its exec.
	syscall.ForkLock.RLock()
	free, err := launch.FreeAddrs(1)
	syscall.ForkLock.RUnlock()
	if err != nil {
		return err
	}
	return r.startIntercept(ctx, u, portOf(free[0]), plainPort, "--via=relay", "--header="+filterHeader+"="+u.name)
}

// tidy prepares the cluster for the next operation.
func (r *run) tidy(ctx context.Context) error {
	actions := []action{apply(r.writeContext, r.operator, r.developer), r.awaitServers, r.awaitNodes}
	if r.op.tidy != nil {
		actions = slices.Insert(actions, 0, r.op.tidy)
	}
	if r.op.revokes {
		actions = append(actions, r.eventually(CheckCommands, r.admitDeveloper), r.eventually(CheckStatus, r.checkIntercepts))
	}
	return sequence(ctx, actions...)
}

// diagnose returns the complaints of doctor, and a Violation if it advises to discard data.
func (r *run) diagnose(ctx context.Context) (complaints []finding, out output, err error) {
	var report struct{ Items []finding }
	out = r.query(ctx, "doctor")
	err = out.parse(&report)
	complaints = slices.DeleteFunc(report.Items, func(f finding) bool { return f.Hint == "" })
	advice := []string{out.stderr}
	for _, f := range complaints {
		advice = append(advice, fmt.Sprintf("%s %s: %s; %s", f.Target, f.Check, f.Message, f.Hint))
	}
	if i := slices.IndexFunc(advice, discardHint.MatchString); i >= 0 {
		err = &Violation{CheckDoctor, "the hint would discard data that the cluster needs: " + advice[i]}
	}
	return complaints, out, err
}

// followDoctor waits until doctor passes. If it does not by itself, followDoctor runs the commands that it suggests.
func (r *run) followDoctor(ctx context.Context) error {
	start, followed := time.Now(), map[string]bool{}
	return r.await(ctx, CheckDoctor, func(ctx context.Context) error {
		complaints, out, err := r.diagnose(ctx)
		if err != nil || out.code == 0 {
			return err
		}
		for _, f := range complaints {
			match := commandHint.FindStringSubmatch(f.Hint)
			if match != nil && !followed[match[1]] && time.Since(start) > settleTimeout {
				followed[match[1]] = true
				r.announce("seed %d follows a hint: %s: %s", r.currentStrike().Seed, f.Message, f.Hint)
				r.count("hints followed", 1)
				err = errors.Join(err, r.command(strings.Fields(match[1])...)(ctx))
			}
		}
		return errors.Join(fmt.Errorf("doctor says %+v", complaints), err)
	})
}

// logDiagnosis logs what doctor says about a failure.
func (r *run) logDiagnosis(ctx context.Context, v *Violation) error {
	r.logf("%s", v)
	r.logf("%s", r.runAs(ctx, r.operator, "doctor"))
	return v
}
