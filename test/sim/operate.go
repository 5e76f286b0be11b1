//go:build linux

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
	procedureCount = 4
	// stepTimeout bounds each wait within a procedure.
	stepTimeout = 30 * time.Second
	// attemptInterval is the time between the attempts of the denied users.
	attemptInterval = 50 * time.Millisecond
)

// An operator performs the procedures of docs/guides/upgrade.md. They rewrite the history by design, so two
// invariants take its place: no denied user gets in, and no acknowledged write is gone unless something says so.
// Its methods return when their step is done, and do nothing once the run has failed.
type operator struct {
	w    *world
	rand rng
	// keys are the acknowledged writes, except those that a procedure has said that it loses.
	keys    []string
	serial  int
	backups []backup
	access
}

// A backup is a saved snapshot, with the acknowledged writes that it must have.
type backup struct {
	snapshot *fsm.Snapshot
	keys     []string
}

// operate performs random procedures on the converged cluster.
func (w *world) operate() {
	w.operating = true
	o := &operator{w: w, rand: newRNG(w.Seed, 5)}
	o.repairer = o.issue(pki.RoleOperator, "olga")
	procedures := []func(){o.restoreRunning, o.restoreNew, o.replace, o.recoverLagging, o.startOldCopy}
	for i := 0; i < procedureCount && w.failure == ""; i++ {
		o.addSuspects()
		o.writeKeys(1)
		o.save()
		procedures[o.rand.intN(len(procedures))]()
		o.awaitRest()
		o.checkKeys()
		o.checkKeptOut()
		o.checkAdmitted(o.repairer)
	}
}

// await runs until cond holds, while the denied users try to get in.
func (o *operator) await(what string, cond func() bool) {
	w := o.w
	for end := w.now + stepTimeout; w.failure == "" && !cond() && w.runUntil(w.now+attemptInterval); {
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

func (o *operator) propose(cmd *commandv1.Command) { o.proposeAs(o.repairer.id.String(), cmd) }

// proposeAs repeats cmd until it is acknowledged.
func (o *operator) proposeAs(identity string, cmd *commandv1.Command) {
	cmd.Identity = identity
	done := false
	var try func()
	try = func() {
		cmd.RequestId = nil
		o.w.write(o.w.leaderOr(nil), cmd, func(res *commandv1.Result, err error) {
			done = err == nil
			if !done {
				try()
			} else if res.GetCode() != commandv1.Code_CODE_OK {
				o.w.failf("%s failed: %s", fsm.OperationName(cmd), res.GetMessage())
			}
		})
	}
	try()
	o.await(fsm.OperationName(cmd)+" is acknowledged", func() bool { return done })
	o.awaitRest()
}

func (o *operator) newName(prefix string) string {
	o.serial++
	return fmt.Sprint(prefix, "-", o.serial)
}

func (o *operator) writeKeys(n int) {
	for range n {
		key := o.newName("key")
		o.propose(&commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: key, Value: []byte(key)}}})
		o.keys = append(o.keys, key)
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

// checkKeys verifies that all servers have the same state, with every acknowledged write.
func (o *operator) checkKeys() {
	for _, s := range o.w.servers {
		root := s.machine.Root()
		for _, key := range o.keys {
			if _, ok := root.Config(key); !ok {
				o.w.failf("lost write: %s lacks %s, and nothing says so", s.name, key)
			}
		}
		if root.Digest() != o.w.servers[0].machine.Root().Digest() {
			o.w.failf("the state of %s differs from another server's", s.name)
		}
	}
}

func (o *operator) save() {
	o.backups = append(o.backups, backup{o.awaitRest().machine.Snapshot(), slices.Clone(o.keys)})
}

// pickServers returns the servers in a random order.
func (o *operator) pickServers() (a, b, c *server) {
	i := o.rand.r.Perm(servers)
	return o.w.servers[i[0]], o.w.servers[i[1]], o.w.servers[i[2]]
}

func (o *operator) restoreRunning() {
	o.writeAndDeny()
	o.restore()
}

// restoreNew restores on servers that have only the original keys.
func (o *operator) restoreNew() {
	o.writeAndDeny()
	o.w.notef("all servers are lost, and new ones start")
	o.w.counts.Rebuilds++
	for _, s := range o.w.servers {
		s.wipe(o.newName(s.name))
	}
	for _, s := range o.w.servers {
		s.start()
	}
	o.excused = foundersDenials
	o.restore()
	o.excused = noDenials
}

// restore restores any backup, even one of servers that are long gone.
func (o *operator) restore() {
	leader, i := o.awaitRest(), o.rand.intN(len(o.backups))
	o.w.notef("the operator restores backup %d of %d", i+1, len(o.backups))
	o.w.counts.Restores++
	op := &commandv1.RestoreState{
		Upload:         o.newName("upload"),
		IfRestoreEpoch: leader.machine.Root().Meta().GetRestoreEpoch(),
		OperatorCutoff: pki.Generation(o.repairer.leaf),
	}
	commands, err := o.backups[i].snapshot.Stage(op.GetUpload())
	if err != nil {
		o.w.failf("restore: %v", err)
		return
	}
	for _, cmd := range append(commands, &commandv1.Command{Op: &commandv1.Command_RestoreState{RestoreState: op}}) {
		o.proposeAs(o.repairer.id.String(), cmd)
	}
	o.keys = slices.Clone(o.backups[i].keys)
	o.updateServerRows()
}

// updateServerRows does the work of the servers' registrars. A restore tells new servers from the old ones by these rows.
func (o *operator) updateServerRows() {
	o.awaitRest()
	for _, s := range o.w.servers {
		s.register()
	}
	leader := o.awaitRest()
	for row := range leader.machine.Root().Servers {
		if !slices.ContainsFunc(o.w.servers[:], func(s *server) bool { return s.log.id == row.GetId() }) {
			o.proposeAs(leader.identity(), &commandv1.Command{
				Op: &commandv1.Command_RemoveServer{RemoveServer: &commandv1.RemoveServer{Id: row.GetId()}},
			})
		}
	}
}

func (o *operator) replace() {
	old, _, _ := o.pickServers()
	o.w.counts.Replacements++
	old.crash()
	o.writeAndDeny()
	o.join(old)
}

// join starts new servers in place of old ones. They vote once they have caught up.
func (o *operator) join(old ...*server) {
	for _, s := range old {
		o.w.notef("the operator replaces %s", s.name)
		s.wipe(o.newName(s.name))
		s.log.joining = true
		s.start()
		o.awaitRest()
		s.log.joining = false
	}
	o.updateServerRows()
}

// recoverLagging recovers from a survivor that has missed writes and denials.
func (o *operator) recoverLagging() {
	survivor, a, b := o.pickServers()
	survivor.crash()
	o.losing(o.writeAndDeny)
	o.recoverFrom(survivor, a, b)
}

// recoverFrom makes a stopped server the only member, and replaces the others.
func (o *operator) recoverFrom(survivor *server, lost ...*server) {
	o.w.notef("the operator recovers the cluster from %s", survivor.name)
	o.w.counts.Recoveries++
	if o.w.failure != "" {
		return // the survivor may be running
	}
	for _, s := range lost {
		s.wipe("")
		s.log.joining = true
	}
	survivor.start()
	o.excused = allDenials // a server answers no call until it has committed the epoch
	o.awaitRest()
	epoch := max(survivor.machine.Root().Meta().GetRestoreEpoch()+1, uint64(survivor.wall()/1e9))
	raise := &commandv1.RaiseEpoch{Epoch: epoch, Distrust: &commandv1.Distrust{Operator: o.repairer.id.String()}}
	o.proposeAs(survivor.identity(), &commandv1.Command{Op: &commandv1.Command_RaiseEpoch{RaiseEpoch: raise}})
	o.excused = noDenials
	o.join(lost...)
}

// startOldCopy starts a server from a copy of its disk that lacks writes and denials. It forms a
// majority with a server that never had them, before the only one that has them returns.
func (o *operator) startOldCopy() {
	witness, copied, lagging := o.pickServers()
	o.w.counts.OldCopies++
	disk := copied.log
	disk.entries = slices.Clone(disk.entries)
	lagging.crash()
	o.writeAndDeny()
	committed := witness.commit
	witness.crash()
	copied.crash()
	o.w.notef("%s starts from an old copy of its disk", copied.name)
	copied.log = disk
	copied.start()
	lagging.start()
	o.excused = allDenials
	o.awaitRest()
	o.losing(func() { o.writeKeys(o.rand.intN(12)) })

	o.w.witness = witness
	witness.start()
	for witness.commit = committed; witness.applied < committed; { // a replica records what it has applied
		witness.applyNext()
	}
	o.await(witness.name+" says that a write is lost", func() bool { return !witness.alive })
	o.w.witness = nil
	o.recoverFrom(witness, copied, lagging)
}
