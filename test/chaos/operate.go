//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"trivet/cluster"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/internal/timing/retry"
	"trivet/test/chaos/planted"
)

// Operate performs the procedures of docs/guides/upgrade.md, while denied users try to get in.
var Operate = &Suite{
	faults: []faultKind{
		{name: "upgrade", run: (*run).restartAsInUpgrade, rootless: true},
		{name: "restore", run: (*run).restoreRunning, rootless: true},
		{name: "restore-new", run: (*run).restoreNew, rootless: true},
		{name: "replace", run: (*run).replaceLost, rootless: true},
		{name: "recover", run: (*run).recoverLagging, rootless: true},
		{name: "servers-return", run: (*run).returnDenied, rootless: true},
		{name: "old-follower", run: (*run).startOldFollower, rootless: true},
		{name: "old-copy", run: (*run).startOldCopy, rootless: true},
	},
	bugs:     []planted.Bug{planted.DiscardApplied, planted.SilentDenial, planted.TrustOldUsers},
	required: []string{string(CheckDenial), string(CheckWrites), string(CheckDoctor)},
	server: cluster.ConfigFile{
		// A server that is manyWrites behind needs a snapshot.
		Snapshot: cluster.SnapshotConfig{Threshold: manyWrites / 2, Interval: config.Duration(250 * time.Millisecond), TrailingLogs: 4},
	},
	poll:    retry.Backoff{Min: 25 * time.Millisecond, Max: 250 * time.Millisecond},
	start:   (*run).startOperating,
	recover: (*run).checkOperated,
}

const (
	manyWrites = 32
	// noticeTimeout bounds the time in which servers must notice that their histories differ.
	noticeTimeout = 20 * time.Second
)

func (r *run) startOperating(ctx context.Context) (err error) {
	r.operator, err = r.addIdentity(provision.OperatorDir, "olga", r.callers)
	if err != nil {
		return err
	}
	r.repeat(attemptPause, r.tryToGetIn)
	grant := r.command("admin", "policy", "set", "users", "--identities", "spiffe://*/client/*", "--allow", "steal,connect,env,files")
	return sequence(ctx, r.awaitServers, grant, r.addNode, r.awaitNodes, r.writeKey, r.addSuspects)
}

// checkOperated judges the cluster after a procedure, and prepares the next one.
func (r *run) checkOperated(ctx context.Context) error {
	return sequence(ctx, apply(r.writeContext, r.operator), r.awaitServers, r.checkKeptOut,
		r.within(noticeTimeout, CheckWrites, r.checkKeys), r.awaitNodes, r.eventually(CheckDoctor, r.checkDoctor),
		r.useLogin, r.addSuspects)
}

// forcing returns an action that runs a command which loses writes. The command must say so, with
// the given text, and wait for --force.
func (r *run) forcing(warning string, args ...string) action {
	return func(ctx context.Context) error {
		if out := r.runAs(ctx, r.operator, args...); out.code == 0 || !strings.Contains(out.stderr, warning) {
			return &Violation{CheckWrites, fmt.Sprintf("want a refusal that says %q; got %s", warning, out)}
		}
		return r.command(append(args, "--force")...)(ctx)
	}
}

// losing returns an action whose writes the procedure is documented to lose. Its denials must hold nevertheless.
func (r *run) losing(actions ...action) action {
	return func(ctx context.Context) error {
		kept := len(r.written)
		defer func() { r.written = r.written[:kept] }()
		return sequence(ctx, actions...)
	}
}

// restartAsInUpgrade restarts one server at a time, with the same binary.
func (r *run) restartAsInUpgrade(ctx context.Context) error {
	actions := []action{r.writeKey, r.denySuspects}
	for _, s := range r.servers {
		actions = append(actions, apply(r.shutDown, s), apply(r.startServer, s), r.awaitServers, r.eventually(CheckDoctor, r.checkDoctor))
	}
	return sequence(ctx, actions...)
}

// restoreAfter saves a snapshot, which then becomes outdated, and restores it after the given actions.
func (r *run) restoreAfter(ctx context.Context, actions ...action) error {
	file := r.cluster.Path(r.newName("backup") + ".snap")
	return sequence(ctx, r.writeKey, r.command("admin", "snapshot", "save", file), r.losing(r.writeKey, r.denySuspects),
		steps(actions...), r.forcing("replaces all cluster state", "admin", "snapshot", "restore", file))
}

func (r *run) restoreRunning(ctx context.Context) error { return r.restoreAfter(ctx) }

// restoreNew restores on servers that have only the original keys.
func (r *run) restoreNew(ctx context.Context) error {
	// The pause is for their certificates, which are dated in seconds.
	err := r.restoreAfter(ctx, pause(time.Second), apply(r.destroyServer, r.servers...),
		apply(r.startFresh, r.servers...), r.awaitServers, r.checkKeptOut)
	if err != nil {
		return err
	}
	return r.awaitRefusals(ctx)
}

func (r *run) replaceLost(ctx context.Context) error {
	old := pick(r, r.servers...)
	return sequence(ctx, r.writeKey, apply(r.destroyServer, old), r.awaitServers, r.writeKey, r.denySuspects, r.joinsServer(old))
}

// recoverLagging recovers from a survivor that has missed a write and the denials.
func (r *run) recoverLagging(ctx context.Context) error {
	survivor := pick(r, r.servers...)
	return sequence(ctx, r.writeKey, r.awaitStored, apply(r.killServer, survivor), r.awaitServers, r.losing(r.writeKey, r.denySuspects),
		apply(r.destroyServer, r.others(survivor)...), r.recoversFrom(survivor), r.checkKeptOut, r.joinsServer(nil), r.joinsServer(nil))
}

// awaitStored waits until every running server has every acknowledged write.
func (r *run) awaitStored(ctx context.Context) error {
	for _, s := range r.workingServers() {
		if err := r.command("admin", "get", r.written[len(r.written)-1], "--server", s.Config.Advertise)(ctx); err != nil {
			return err
		}
	}
	return nil
}

// returnDenied starts the lost servers after a recovery, and after the operator has denied them.
// They are a majority of the old members, and know nothing of the latest denials.
func (r *run) returnDenied(ctx context.Context) error {
	survivor := pick(r, r.servers...)
	lost := r.others(survivor)
	deny := func(s *server) error { return r.deny("server/" + s.Name)(ctx) }
	// Until the survivor has stored its revocation list, as it does when it stops, its own calls still reach them.
	restart := steps(apply(r.shutDown, survivor), apply(r.startServer, survivor), r.awaitServers)
	return sequence(ctx, r.writeKey, r.awaitStored, apply(r.killServer, lost...), r.recoversFrom(survivor), apply(deny, lost...),
		r.denySuspects, restart, r.writeKey, excuse(lost...), apply(r.startServer, lost...), r.awaitsExit(lost...),
		r.joinsServer(nil), r.joinsServer(nil))
}

// awaitsExit returns an action that waits until servers which a recovery has dropped have stopped by themselves.
func (r *run) awaitsExit(dropped ...*server) action {
	return func(ctx context.Context) error {
		err := r.within(noticeTimeout, CheckProcesses, apply(checkExited, dropped...))(ctx)
		// What they do meanwhile is the greater harm.
		return errors.Join(sequence(ctx, endExcuse(dropped...), r.checkRefusals), err)
	}
}

func checkExited(s *server) error {
	if s.Running() {
		return fmt.Errorf("%s still runs after its removal", s.Name)
	}
	return nil
}

// copyData returns actions that copy the data of a running server, as a snapshot of its disk would, and put the copy in its place.
func (r *run) copyData(s *server) (save, rollBack action) {
	dir := s.Config.DataDir
	cp := func(ctx context.Context) error { return exec.CommandContext(ctx, "cp", "-a", dir, dir+".copy").Run() }
	return func(ctx context.Context) error { return r.whilePaused(ctx, cp, s) },
		func(context.Context) error { return errors.Join(os.RemoveAll(dir), os.Rename(dir+".copy", dir)) }
}

// startOldFollower starts a server from an old copy of its data while the others run, so that nothing is lost.
func (r *run) startOldFollower(ctx context.Context) error {
	s := pick(r, r.servers...)
	save, rollBack := r.copyData(s)
	return sequence(ctx, save, r.writeKey, r.denySuspects, r.awaitStored, apply(r.killServer, s), rollBack, apply(r.startServer, s))
}

// startOldCopy starts a server from a copy of its data that lacks a write and the denials. It forms a
// majority with a server that never had them, before the only one that has them returns.
func (r *run) startOldCopy(ctx context.Context) error {
	witness := pick(r, r.servers...)
	others := r.others(witness)
	copied, lagging := others[0], others[1]
	save, rollBack := r.copyData(copied)
	// Either log may be the longer one, and may have been replaced with a snapshot.
	writeSome := func() action { return steps(slices.Repeat([]action{r.writeKey}, pick(r, 0, 1, manyWrites))...) }
	return sequence(ctx, save, apply(r.killServer, lagging), r.awaitServers, writeSome(), r.writeKey, r.denySuspects, r.awaitStored,
		apply(r.killServer, witness, copied), rollBack,
		excuse(others...), apply(r.startServer, others...), r.awaitServers, r.losing(writeSome()),
		apply(r.startServer, witness), r.awaitLossReport, r.awaitRefusals, endExcuse(others...), r.checkKeptOut,
		apply(r.shutDown, others...), r.recoversFrom(witness), r.joinsServer(nil), r.joinsServer(nil))
}

// awaitLossReport waits until doctor is critical, and names the procedure that saves the lost writes.
func (r *run) awaitLossReport(ctx context.Context) error {
	namesRecovery := func(f finding, code int) bool {
		return code != 0 && f.Level == "critical" && strings.Contains(f.Hint, "admin server recover")
	}
	want := "a critical finding that names admin server recover, because " + r.written[len(r.written)-1] + " is gone"
	return r.within(noticeTimeout, CheckWrites, r.hasFinding(r.operator, want, "", namesRecovery))(ctx)
}
