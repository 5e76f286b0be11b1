package fsm

import (
	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// largeResultBytes is the size above which a server's stored result keeps only
	// the key of its row.
	largeResultBytes = 4 << 10
	// maxResultBytes is an upper bound on the encoded size of a server's stored
	// result, including its message and hint.
	maxResultBytes = 6 << 10
)

// resultToStore returns the part of a result that the dedupe table keeps. It omits
// configuration values, which the writer already has. For servers, whose callers
// share one budget, it reduces large rows to their keys.
func (t *tx) resultToStore(w *writer, res *commandv1.Result) *commandv1.Result {
	if w.isServer() && proto.Size(res) > largeResultBytes {
		return stripRow(res)
	}
	row := res.GetConfig()
	if len(row.GetValue()) == 0 {
		return edit(res)
	}
	// Copying with edit would take a sixth of the time to apply the write.
	kept := withConfig(&commandv1.ConfigRow{
		Key:            row.GetKey(),
		CreateRevision: row.GetCreateRevision(),
		ModifyRevision: row.GetModifyRevision(),
	})
	kept.Revision = res.GetRevision()
	return kept
}

// stripRow returns a copy of res whose row holds only its key.
func stripRow(res *commandv1.Result) *commandv1.Result {
	kept := edit(res)
	switch row := res.GetRow().(type) {
	case *commandv1.Result_Session:
		kept.Row = &commandv1.Result_Session{Session: &commandv1.SessionRow{Id: row.Session.GetId()}}
	case *commandv1.Result_Intercept:
		kept.Row = &commandv1.Result_Intercept{Intercept: &commandv1.InterceptRow{Id: row.Intercept.GetId()}}
	case *commandv1.Result_Node:
		kept.Row = &commandv1.Result_Node{Node: &commandv1.NodeRow{Name: row.Node.GetName()}}
	case *commandv1.Result_Workload:
		kept.Row = &commandv1.Result_Workload{Workload: &commandv1.WorkloadRow{
			Namespace: row.Workload.GetNamespace(),
			Name:      row.Workload.GetName(),
		}}
	case *commandv1.Result_Config:
		// expandRow does not restore this row, so the revisions of the write stay in the result.
		kept.Row = &commandv1.Result_Config{Config: &commandv1.ConfigRow{
			Key: row.Config.GetKey(), CreateRevision: row.Config.GetCreateRevision(), ModifyRevision: row.Config.GetModifyRevision(),
		}}
	case *commandv1.Result_Token:
		kept.Row = &commandv1.Result_Token{Token: &commandv1.TokenRow{Id: row.Token.GetId()}}
	case *commandv1.Result_Server:
		kept.Row = &commandv1.Result_Server{Server: &commandv1.ServerRow{Id: row.Server.GetId()}}
	case *commandv1.Result_Key:
		kept.Row = &commandv1.Result_Key{Key: &commandv1.KeyRow{Id: row.Key.GetId()}}
	case *commandv1.Result_Policy:
		kept.Row = &commandv1.Result_Policy{Policy: &commandv1.PolicyRow{Name: row.Policy.GetName()}}
	case *commandv1.Result_Bundle:
		kept.Row = &commandv1.Result_Bundle{Bundle: &commandv1.BundleRow{Digest: row.Bundle.GetDigest()}}
	case *commandv1.Result_Module:
		kept.Row = &commandv1.Result_Module{Module: &commandv1.ModuleRow{Name: row.Module.GetName()}}
	case *commandv1.Result_Rollout:
		kept.Row = &commandv1.Result_Rollout{Rollout: &commandv1.RolloutRow{Id: row.Rollout.GetId()}}
	}
	return kept
}

// expandRow reverses stripRow using the current row. If the row has been deleted,
// only its key remains.
func (t *tx) expandRow(res *commandv1.Result) *commandv1.Result {
	switch row := res.GetRow().(type) {
	case *commandv1.Result_Session:
		res.Row = &commandv1.Result_Session{Session: currentRow(&t.work.sessions, row.Session)}
	case *commandv1.Result_Intercept:
		res.Row = &commandv1.Result_Intercept{Intercept: currentRow(&t.work.intercepts, row.Intercept)}
	case *commandv1.Result_Node:
		res.Row = &commandv1.Result_Node{Node: currentRow(&t.work.nodes, row.Node)}
	case *commandv1.Result_Workload:
		res.Row = &commandv1.Result_Workload{Workload: currentRow(&t.work.workloads, row.Workload)}
	case *commandv1.Result_Token:
		res.Row = &commandv1.Result_Token{Token: currentRow(&t.work.tokens, row.Token)}
	case *commandv1.Result_Server:
		res.Row = &commandv1.Result_Server{Server: currentRow(&t.work.servers, row.Server)}
	case *commandv1.Result_Key:
		res.Row = &commandv1.Result_Key{Key: currentRow(&t.work.keys, row.Key)}
	case *commandv1.Result_Policy:
		res.Row = &commandv1.Result_Policy{Policy: currentRow(&t.work.policies, row.Policy)}
	case *commandv1.Result_Bundle:
		res.Row = &commandv1.Result_Bundle{Bundle: currentRow(&t.work.bundles, row.Bundle)}
	case *commandv1.Result_Module:
		res.Row = &commandv1.Result_Module{Module: currentRow(&t.work.modules, row.Module)}
	case *commandv1.Result_Rollout:
		res.Row = &commandv1.Result_Rollout{Rollout: currentRow(&t.work.rollouts, row.Rollout)}
	}
	return res
}

// currentRow looks up a stripped row, which it recognizes by the missing revision.
// Other rows are returned unchanged.
func currentRow[R protoRow](tb *table[R], row R) R {
	if row.GetCreateRevision() == 0 {
		if current, ok := tb.get(tb.kind.key(row)); ok {
			return current
		}
	}
	return row
}
