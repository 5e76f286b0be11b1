//go:build linux

// This file has the operator's procedures. Each passes its operation to perform, which may run it twice.

package sim

import (
	"fmt"
	"slices"

	"trivet/cluster/auth/identity"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
)

// pickServers returns the servers in a random order.
func (o *operator) pickServers() (a, b, c *server) {
	i := o.rand.r.Perm(servers)
	return o.w.servers[i[0]], o.w.servers[i[1]], o.w.servers[i[2]]
}

// save adds a backup from any server.
func (o *operator) save() {
	o.awaitRest()
	if o.isStopped() {
		return
	}
	s, keys, before := o.shuffleServers()[0], slices.Clone(o.keys), len(o.backups)
	s.gateway.read(func() { o.backups = append(o.backups, backup{s.machine.Snapshot(), keys}) })
	o.await("the backup is saved", func() bool { return len(o.backups) > before })
}

func (o *operator) backUp() {
	o.perform(opBackup, func() {
		o.aim(momentsPerRead)
		o.save()
	})
}

func (o *operator) restoreRunning() {
	o.writeAndDeny()
	o.restore(opRestoreRunning)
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
	o.keys, o.restoreRevision = nil, 0
	o.excused = foundersDenials
	o.restore(opRestoreNew)
	o.excused = noDenials
}

// restore restores any backup, even one of servers that are long gone.
func (o *operator) restore(op operation) {
	o.awaitRest()
	if o.isStopped() {
		return // there may be no backup
	}
	const maxParts = 4
	i, parts := o.rand.intN(len(o.backups)), 1+o.rand.intN(maxParts)
	o.perform(op, func() {
		o.w.notef("the operator restores backup %d of %d, in %d parts", i+1, len(o.backups), parts)
		o.w.counts.Restores++
		o.upload(o.backups[i], parts)
	})
}

// upload passes b through the log, as backup.Service does, while other writes and denials go on.
func (o *operator) upload(b backup, parts int) {
	op := &commandv1.RestoreState{
		Upload:         o.newName("upload"),
		IfRestoreEpoch: o.awaitRest().machine.Root().Meta().GetRestoreEpoch(),
		OperatorCutoff: pki.Generation(o.repairer.leaf),
	}
	commands, err := b.stage(op.GetUpload(), parts)
	if err != nil {
		o.w.failf("restore: %v", err)
		return
	}
	o.uploads[op.GetUpload()] = b
	commands = append(commands, &commandv1.Command{Op: &commandv1.Command_RestoreState{RestoreState: op}})
	// The parts are all alike, so the last command gets as many strikes as they do together.
	target := len(commands) - 1
	if o.rand.oneIn(2) {
		target = o.rand.intN(target)
	}
	for i, cmd := range commands {
		if o.isStopped() {
			return
		}
		if i == target {
			o.aim(momentsPerWrite)
		}
		switch o.rand.intN(4) {
		case 0:
			o.submitKey()
		case 1:
			o.submitDenial(o.issue(pki.RoleClient, o.newName("user")))
		}
		o.propose(cmd)
	}
	o.awaitRest()
}

// stage is Snapshot.Stage with a given number of parts, because a simulated state would fit into one.
func (b backup) stage(upload string, parts int) ([]*commandv1.Command, error) {
	staged, err := b.snapshot.Stage(upload)
	if err != nil {
		return nil, err
	}
	var state []byte
	for _, cmd := range staged {
		state = append(state, cmd.GetStagePart().GetData()...)
	}
	var commands []*commandv1.Command
	for data := range slices.Chunk(state, len(state)/parts+1) {
		part := &commandv1.StagePart{Upload: upload, Number: uint32(len(commands)), Data: data}
		commands = append(commands, &commandv1.Command{Op: &commandv1.Command_StagePart{StagePart: part}})
	}
	return commands, nil
}

func (o *operator) replace() {
	old, _, _ := o.pickServers()
	o.w.counts.Replacements++
	old.crash()
	o.writeAndDeny()
	o.join(old)
}

// join starts a new server in place of an old one. It votes once it has caught up.
func (o *operator) join(s *server) {
	o.w.notef("the operator replaces %s", s.name)
	s.wipe(o.newName(s.name))
	s.log.joining = true
	s.start()
	o.perform(opJoin, func() {
		o.aim(3 * momentsPerWrite)
		leader := o.awaitRest()
		if o.isStopped() {
			return
		}
		s.log.joining = false
		o.pruneServerRows(leader)
	})
}

// pruneServerRows does the work of the leader's registrar. A restore tells new servers from the old ones by these rows.
func (o *operator) pruneServerRows(leader *server) {
	for row := range leader.machine.Root().Servers {
		if !slices.ContainsFunc(o.w.servers[:], func(s *server) bool { return s.log.id == row.GetId() }) {
			remove := &commandv1.RemoveServer{Id: row.GetId()}
			o.propose(&commandv1.Command{Identity: leader.identity(), Op: &commandv1.Command_RemoveServer{RemoveServer: remove}})
		}
	}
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
	for _, s := range lost {
		s.wipe("")
		s.log.joining = true
	}
	o.excused = allDenials // a server answers no call until it has committed the epoch
	o.perform(opRecovery, func() {
		o.aim(3 * momentsPerWrite)
		o.w.notef("the operator recovers the cluster from %s", survivor.name)
		o.w.counts.Recoveries++
		if survivor.alive {
			survivor.crash()
		}
		survivor.start()
		o.awaitRest()
		epoch := max(survivor.machine.Root().Meta().GetRestoreEpoch()+1, uint64(survivor.wall()/1e9))
		raise := &commandv1.RaiseEpoch{Epoch: epoch, Distrust: &commandv1.Distrust{Operator: o.repairer.id.String()}}
		o.propose(&commandv1.Command{Identity: survivor.identity(), Op: &commandv1.Command_RaiseEpoch{RaiseEpoch: raise}})
	})
	o.excused = noDenials
	for _, s := range lost {
		o.join(s)
	}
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

// transferSnapshot restarts a server after the others have compacted the entries that it lacks.
func (o *operator) transferSnapshot() {
	lagging, a, b := o.pickServers()
	lagging.crash()
	o.writeKeys(maxTrailingEntries)
	o.writeAndDeny()
	a.takeSnapshot()
	b.takeSnapshot()
	before := o.w.counts.Installs
	lagging.start()
	o.perform(opSnapshot, func() {
		o.aim(momentsPerWrite)
		o.await(lagging.name+" has installed a snapshot", func() bool { return o.w.counts.Installs > before })
	})
}

func (o *operator) changeLeader() {
	successor, other, _ := o.pickServers()
	if successor.isLeader {
		successor = other
	}
	o.perform(opLeaderChange, func() {
		o.aim(momentsPerWrite)
		o.awaitRest() // nobody votes for a shorter log
		o.w.transfer(successor)
		o.await(successor.name+" leads", func() bool { return successor.activeTree() != nil })
	})
}

// rotateKey activates a new issuing key, which must then be the only active one.
func (o *operator) rotateKey() {
	key := &commandv1.KeyRow{Id: o.newName("issuing"), Kind: identity.KindIssuing, Active: true}
	o.perform(opRotation, func() {
		o.aim(momentsPerWrite)
		o.propose(&commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{Key: key}}})
	})
	var active []string
	for row := range o.awaitRest().machine.Root().Keys {
		if row.GetActive() {
			active = append(active, row.GetId())
		}
	}
	if !slices.Equal(active, []string{key.GetId()}) {
		o.w.failf("after the rotation to %s, the active keys are %v", key.GetId(), active)
	}
}

func (o *operator) registerBundle() {
	o.serial++
	put := &commandv1.PutBundle{Module: "extra", Digest: fmt.Sprintf("sha256:f%063d", o.serial), Size: 1}
	o.perform(opBundle, func() {
		o.aim(momentsPerWrite)
		o.propose(&commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: put}})
	})
	if _, ok := o.awaitRest().machine.Root().Bundle(put.GetDigest()); !ok {
		o.w.failf("lost write: the servers lack bundle %s", put.GetDigest())
	}
}
