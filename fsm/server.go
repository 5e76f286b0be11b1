package fsm

import (
	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// metaKey is the key of the meta row in events.
const metaKey = "meta"

// dedupeKeySize is the size of the HMAC key for payload hashes.
const dedupeKeySize = 32

// announceMeta records the event for a change of the meta row. old may be nil. The event has a
// copy, because later commands modify the working row in place.
func (t *tx) announceMeta(old proto.Message) {
	t.events = append(t.events, Event{Revision: t.revision(), Table: TableMeta, Key: metaKey, Op: Put, Old: old, New: edit(t.work.meta)})
}

func (t *tx) initCluster(op *commandv1.InitCluster) *commandv1.Result {
	switch id := t.work.meta.GetClusterId(); {
	case op.GetClusterId() == "":
		return invalid("cluster id must not be empty")
	case len(op.GetDedupeKey()) != dedupeKeySize:
		return invalid("dedupe key must be %d bytes, not %d", dedupeKeySize, len(op.GetDedupeKey()))
	case id == op.GetClusterId():
		return done()
	case id != "":
		return errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
			"this is cluster %s, not %s", id, op.GetClusterId())
	}
	t.work.meta.ClusterId = op.GetClusterId()
	t.work.meta.DedupeKey = op.GetDedupeKey()
	t.work.meta.RestoreEpoch = max(t.work.meta.GetRestoreEpoch(), op.GetRestoreEpoch())
	if op.GetDistrust() != nil {
		distrust := edit(op.GetDistrust())
		distrust.Cutoff = t.nextCutoff()
		t.work.meta.Distrust = distrust
	}
	t.announceMeta(nil)
	return done()
}

func (t *tx) raiseEpoch(op *commandv1.RaiseEpoch) *commandv1.Result {
	if role, _ := RoleOf(t.cmd.GetIdentity()); role != roleServer {
		return errorf(commandv1.Code_CODE_PERMISSION_DENIED, "only servers may raise the epoch")
	}
	if op.GetEpoch() <= t.work.meta.GetRestoreEpoch() {
		return done()
	}
	old := edit(t.work.meta)
	t.work.meta.RestoreEpoch = op.GetEpoch()
	if d := op.GetDistrust(); d != nil {
		t.distrustUsers(d.GetOperator(), d.GetOperatorCutoff())
	}
	t.announceMeta(old)
	return done()
}

func (t *tx) putServer(op *commandv1.PutServer) *commandv1.Result {
	row := op.GetServer()
	switch {
	case row.GetId() == "":
		return invalid("server id must not be empty")
	case row.GetBootId() == "":
		return invalid("server boot id must not be empty")
	}
	if res := firstRejection(
		t.checkSize("server", row, maxServerBytes),
		checkLengths("id", row.GetId(), "name", row.GetName(), "boot id", row.GetBootId()),
	); res != nil {
		return res
	}
	old, ok := t.work.servers.get(row.GetId())
	if res := compareRevision("server", row.GetId(), old.GetModifyRevision(), op.IfModifyRevision); res != nil {
		return res
	}
	if ok && old.GetBootId() == row.GetBootId() && old.GetVersion() == row.GetVersion() {
		t.record = recordNever // the same process is registering again
	}
	if ok && old.GetBootId() != row.GetBootId() {
		t.retireProcess(old)
	}
	row = edit(row)
	put(t, &t.work.servers, row)
	return withServer(row)
}

// removeServer deletes a server that has left the Raft configuration.
func (t *tx) removeServer(op *commandv1.RemoveServer) *commandv1.Result {
	if role, _ := RoleOf(t.cmd.GetIdentity()); role != roleServer {
		if res := t.operatorOnly("cluster membership"); res != nil {
			return res
		}
	}
	row, ok := t.work.servers.get(op.GetId())
	if !ok {
		return done()
	}
	t.retireProcess(row)
	drop(t, &t.work.servers, op.GetId())
	return withServer(row)
}
