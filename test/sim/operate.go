//go:build linux

// This file has the operator's tools: waiting, writing, and checking the state. The procedures are in procedures.go.

package sim

import (
	"fmt"
	"slices"
	"time"

	"trivet/fsm"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// procedureCount is the number of procedures that end a run.
	procedureCount = 8
	// stepTimeout bounds each wait within a procedure.
	stepTimeout = 30 * time.Second
	// attemptInterval is the time between the attempts of the denied users.
	attemptInterval = 50 * time.Millisecond
)

// An operator performs the procedures of docs/guides/upgrade.md. They rewrite the history by design, so two
// invariants take its place: no denied user gets in, and no acknowledged write is gone unless something says so.
// Its methods return when their step is done, and do nothing once the run has failed or a strike has interrupted them.
type operator struct {
	w    *world
	rand rng
	// keys are the acknowledged writes, except those that a procedure has said that it loses.
	keys []string
	// undone are the keys that the latest restore, at restoreRevision, must have removed.
	undone          []string
	restoreRevision uint64
	// pending counts the writes that have not ended.
	pending int
	serial  int
	backups []backup
	// uploads holds the backups whose restore has begun and has not taken effect, by the ID of their upload.
	uploads map[string]backup
	// epochs holds the highest restore epoch that any server has had, by lineage. Nodes and clients refuse a lower one.
	epochs map[string]uint64
	// strike is the fault that is aimed at the current operation, or nil.
	strike *strike
	// interrupted is set from the landing of a strike until its operation has returned.
	interrupted bool
	access
}

// A backup is a saved snapshot, with the acknowledged writes that it must have.
type backup struct {
	snapshot *fsm.Snapshot
	keys     []string
}

func (b backup) has(key string) bool {
	_, ok := b.snapshot.Root().Config(key)
	return ok
}

// operate performs random procedures on the converged cluster.
func (w *world) operate() {
	o := &operator{w: w, rand: newRNG(w.Seed, 5), uploads: make(map[string]backup), epochs: make(map[string]uint64)}
	w.operator = o
	o.repairer = o.issue(pki.RoleOperator, "olga")
	procedures := []func(){
		o.restoreRunning, o.restoreNew, o.replace, o.recoverLagging, o.startOldCopy,
		o.transferSnapshot, o.changeLeader, o.backUp, o.rotateKey, o.registerBundle,
	}
	for i := 0; i < procedureCount && w.failure == ""; i++ {
		o.addSuspects()
		o.writeKeys(1)
		o.save()
		procedures[o.rand.intN(len(procedures))]()
		o.checkState()
		o.checkAdmitted(o.repairer)
	}
}

func (o *operator) isStopped() bool { return o.w.failure != "" || o.interrupted }

// await runs until cond holds, while the denied users try to get in.
func (o *operator) await(what string, cond func() bool) {
	w := o.w
	for end := w.now + stepTimeout; !o.isStopped() && !cond() && w.runUntil(w.now+attemptInterval); {
		o.checkKeptOut()
		if w.now > end {
			w.failf("the operator waited in vain until %s", what)
		}
	}
}

// awaitRest waits until the running servers have applied the whole log of a leader, and returns the leader.
func (o *operator) awaitRest() *server {
	o.await("the servers have caught up", func() bool {
		leader := o.w.leaderOr(o.w.servers[0])
		return leader.activeTree() != nil && !slices.ContainsFunc(o.w.servers[:], func(s *server) bool {
			return s.alive && (s.leader != leader || s.applied != leader.log.last() || !s.registered)
		})
	})
	return o.w.leaderOr(o.w.servers[0])
}

func (o *operator) awaitWrites() {
	o.await("the writes have ended", func() bool { return o.pending == 0 })
}

// shuffleServers returns the servers that are up, in a random order.
func (o *operator) shuffleServers() (up []*server) {
	for _, i := range o.rand.r.Perm(servers) {
		if s := o.w.servers[i]; s.alive && !o.strike.holds(s) {
			up = append(up, s)
		}
	}
	return up
}

// submit starts a write through a server that is up, by default as the repairer. It calls acknowledged with
// the write's revision. Only a strike excuses an unknown outcome.
func (o *operator) submit(cmd *commandv1.Command, acknowledged func(revision uint64)) {
	if cmd.GetIdentity() == "" {
		cmd.Identity = o.repairer.id.String()
	}
	o.pending++
	o.w.write(o.shuffleServers()[0], cmd, func(res *commandv1.Result, err error) {
		o.pending--
		switch {
		case err != nil && o.strike.hasLanded():
		case err != nil:
			o.w.failf("%s failed without a fault: %v", fsm.OperationName(cmd), err)
		case res.GetCode() != commandv1.Code_CODE_OK:
			o.w.failf("%s failed: %s", fsm.OperationName(cmd), res.GetMessage())
		default:
			acknowledged(res.GetRevision())
		}
	})
}

// propose submits cmd, and waits until all writes have ended.
func (o *operator) propose(cmd *commandv1.Command) {
	if !o.isStopped() {
		o.submit(cmd, func(uint64) {})
		o.awaitWrites()
	}
}

func (o *operator) newName(prefix string) string {
	o.serial++
	return fmt.Sprint(prefix, "-", o.serial)
}

// submitKey starts the write of a new key, and returns a function that reports whether it has been acknowledged.
func (o *operator) submitKey() (isAcknowledged func() bool) {
	key, acknowledged := o.newName("key"), false
	put := &commandv1.PutConfig{Key: key, Value: []byte(key)}
	o.submit(&commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: put}}, func(revision uint64) {
		acknowledged = true
		if revision > o.restoreRevision { // a restore may have overtaken the response
			o.keys = append(o.keys, key)
		}
	})
	return func() bool { return acknowledged }
}

func (o *operator) writeKeys(n int) {
	for i := 0; i < n && !o.isStopped(); i++ {
		o.await("a key is written", o.submitKey())
		o.awaitRest()
	}
}

// losing makes writes that the procedure says that it loses. Its denials must hold nevertheless.
func (o *operator) losing(write func()) {
	kept := slices.Clone(o.keys)
	write()
	o.keys = kept
}

func (o *operator) writeAndDeny() {
	o.writeKeys(1 + o.rand.intN(4))
	o.denySuspects()
}

// observe records the effects of an entry that s has applied.
func (o *operator) observe(s *server, cmds []*commandv1.Command, results []*commandv1.Result) {
	root := s.machine.Root()
	o.epochs[root.Lineage()] = max(o.epochs[root.Lineage()], root.Meta().GetRestoreEpoch())
	for i, cmd := range cmds {
		upload := cmd.GetRestoreState().GetUpload()
		b, isNew := o.uploads[upload]
		if !isNew || results[i].GetCode() != commandv1.Code_CODE_OK {
			continue
		}
		delete(o.uploads, upload)
		o.undone = slices.DeleteFunc(o.keys, b.has)
		o.keys, o.restoreRevision = slices.Clone(b.keys), results[i].GetRevision()
	}
}

// checkState waits for rest, and verifies that the running servers have the same, right state.
func (o *operator) checkState() {
	leaders := o.awaitRest().machine.Root()
	if epoch, shown := leaders.Meta().GetRestoreEpoch(), o.epochs[leaders.Lineage()]; epoch < shown {
		o.w.failf("the cluster goes on at restore epoch %d, but a server has shown %d", epoch, shown)
	}
	for _, s := range o.w.servers {
		if s.alive && s.machine.Root().Digest() != leaders.Digest() {
			o.w.failf("the state of %s differs from the leader's", s.name)
		}
	}
	for _, key := range o.keys {
		if _, ok := leaders.Config(key); !ok {
			o.w.failf("lost write: the servers lack %s, and nothing says so", key)
		}
	}
	for _, key := range o.undone {
		if _, ok := leaders.Config(key); ok {
			o.w.failf("a restore has left %s, which its backup lacks", key)
		}
	}
	o.checkKeptOut()
}
