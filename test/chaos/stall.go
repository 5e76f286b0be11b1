//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"time"

	"trivet/test/chaos/disk"
	"trivet/test/kit/logtest"
)

// longStall outlasts the watchdogs, which must not mistake a stalled disk for a hang.
const longStall = 30 * time.Second

// withBlockedLogs runs f while nobody reads the output of the given servers, the nodes and the users' commands.
func (r *run) withBlockedLogs(ctx context.Context, f action, servers ...*server) error {
	logs := map[string]*logtest.Log{}
	for _, s := range servers {
		logs[s.Name] = s.log
	}
	for _, n := range r.nodes {
		logs[n.Name] = n.log
	}
	for _, u := range r.users {
		logs[u.name] = u.log
	}
	for name, log := range logs {
		r.logf("  block the log of %s", name)
		unblock, err := log.Block(ctx)
		if err != nil {
			return err
		}
		defer unblock()
	}
	return f(ctx)
}

// withFrozenDisk runs f while every write to the state directory of n waits.
func (r *run) withFrozenDisk(ctx context.Context, f action, n *node) (err error) {
	r.logf("  freeze the disk of %s", n.Name)
	n.mayLoseEvents = true
	thaw, err := disk.Freeze(n.stateDir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, thaw()) }()
	return f(ctx)
}

// reports returns an action that waits until the given check of doctor complains about the subject.
func (r *run) reports(check, subject string) action {
	isComplaint := func(f finding, _ int) bool { return f.Level != "ok" && f.Check == check }
	return r.eventually(CheckDoctor, r.hasFinding(r.operator, fmt.Sprintf("a %q finding for %q", check, subject), subject, isComplaint))
}

// blockLogs also takes another server away. The target then has something to log, and every write needs it.
func (r *run) blockLogs(ctx context.Context) error {
	other, works := pick(r, r.others(r.target)...), steps(r.hold, r.holdAvailable, r.awaitTraffic)
	verb, during := "kill", steps(apply(r.killServer, other), works, apply(r.startServer, other))
	if pick(r, true, false) {
		verb, during = "freeze", func(ctx context.Context) error { return r.whilePaused(ctx, works, other) }
	}
	step := r.currentStep()
	step.About, step.Victims = fmt.Sprintf("%s, and %s %s", step.About, verb, other.Name), append(step.Victims, other.Name)
	return r.withBlockedLogs(ctx, during, r.target)
}

// killWithFrozenDisk gives the node a new desired state, and perhaps a new server, that it cannot store.
func (r *run) killWithFrozenDisk(ctx context.Context) error {
	return r.withFrozenDisk(ctx, steps(r.killOne, r.useIntercept, r.awaitTraffic), r.nodes[0])
}

// blockAllLogs permits no damage but that of a second fault.
func (r *run) blockAllLogs(ctx context.Context) error {
	second := pick(r, r.upgradeNode, r.crashNodeProcesses, r.restartAnyNode, r.pauseClient)
	during := steps(r.useFeatures, r.reports("logging", "server-"), r.reports("logging", "node-"), r.denyClient, second)
	return r.withBlockedLogs(ctx, during, r.workingServers()...)
}

// freezeNodeDisk may cost rows, but no connection, process or revocation. The logs may be on the same disk.
func (r *run) freezeNodeDisk(ctx context.Context) error {
	n := pick(r, r.nodes...)
	during := steps(r.serveUsers, r.reports("disk", n.Name), pause(longStall), r.usePortForward, r.denyClient)
	withLogs := func(ctx context.Context) error { return r.withBlockedLogs(ctx, during) }
	return r.withFrozenDisk(ctx, pick(r, during, withLogs), n)
}
