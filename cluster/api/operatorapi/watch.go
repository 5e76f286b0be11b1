//go:build linux

package operatorapi

import (
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// maxChanges limits the changes in one response, as does maxPageBytes.
const maxChanges = 500

// watchable maps request names to tables. It omits the deduplication table, which
// emits no events, and the meta row, which holds a secret key.
var watchable = map[string]fsm.Table{
	fsm.TableSessions.String():   fsm.TableSessions,
	fsm.TableIntercepts.String(): fsm.TableIntercepts,
	fsm.TableNodes.String():      fsm.TableNodes,
	fsm.TableWorkloads.String():  fsm.TableWorkloads,
	fsm.TableConfig.String():     fsm.TableConfig,
	fsm.TableServers.String():    fsm.TableServers,
	fsm.TableTokens.String():     fsm.TableTokens,
	fsm.TableIdentities.String(): fsm.TableIdentities,
}

// Watch streams the changes after a revision. A server that is behind first waits
// for that revision.
func (s *Service) Watch(req *operatorv1.WatchRequest, stream grpc.ServerStreamingServer[operatorv1.WatchResponse]) error {
	tables, err := parseTables(req.GetTables())
	if err != nil {
		return err
	}
	ctx := stream.Context()
	root, err := s.cfg.Core.Read(ctx, engine.Stale, req.GetAfterRevision())
	if err != nil {
		return err
	}
	if err := stream.SendHeader(metadata.Pairs(engine.MetaRevision, strconv.FormatUint(root.Revision(), 10))); err != nil {
		return err
	}
	w := watcher{stream: stream, tables: tables}
	cur := s.cfg.Core.Watch(req.GetAfterRevision())
	if req.GetAfterRevision() == 0 {
		// Send the current state even if the full history is still buffered.
		cur = s.cfg.Core.WatchFrom(root)
		if err := w.send(fsm.Batch{Root: root, Events: fsm.Diff(nil, root), Full: true}); err != nil {
			return err
		}
	}
	for {
		select {
		case <-cur.Wait():
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			return errs.Errorf(codes.Unavailable, "this server is shutting down").
				WithHint("resume on another server after the last revision")
		}
		if err := w.send(cur.Next()); err != nil {
			return err
		}
	}
}

// parseTables returns the set of the named tables. No names select all tables that can be watched.
func parseTables(names []string) (map[fsm.Table]bool, error) {
	tables := make(map[fsm.Table]bool, len(watchable))
	for _, name := range names {
		t, ok := watchable[name]
		if !ok {
			return nil, errs.Errorf(codes.InvalidArgument, "table %q cannot be watched", name).
				WithHint("valid tables are sessions, intercepts, nodes, workloads, config, servers, tokens and identities")
		}
		tables[t] = true
	}
	if len(tables) == 0 {
		for _, t := range watchable {
			tables[t] = true
		}
	}
	return tables, nil
}

// A watcher converts event batches to responses.
type watcher struct {
	stream grpc.ServerStreamingServer[operatorv1.WatchResponse]
	tables map[fsm.Table]bool
}

// send sends b in one or more responses, of which only the last has a revision. It
// skips an incremental batch that touches no watched table.
func (w *watcher) send(b fsm.Batch) error {
	out := &operatorv1.WatchResponse{Full: b.Full, Difference: b.Resync && !b.Full}
	size := 0
	for _, e := range b.Events {
		if !w.tables[e.Table] {
			continue
		}
		if len(out.GetChanges()) == maxChanges || size > maxPageBytes {
			if err := w.stream.Send(out); err != nil {
				return err
			}
			// Only the first response is marked Full, or each response would replace its predecessors.
			out, size = &operatorv1.WatchResponse{Difference: out.GetDifference()}, 0
		}
		change := toChange(e)
		if i := change.GetIntercept(); i != nil {
			hideFromStranger(roles.Caller(w.stream.Context()).Role, i)
		}
		out.Changes, size = append(out.Changes, change), size+proto.Size(change)
	}
	if len(out.GetChanges()) == 0 && !b.Full {
		return nil
	}
	out.Revision = b.Root.Revision()
	return w.stream.Send(out)
}

func toChange(e fsm.Event) *operatorv1.Change {
	c := &operatorv1.Change{Revision: e.Revision, Table: e.Table.String(), Key: e.Key, Op: e.Op.String()}
	if e.Op == fsm.Delete {
		return c
	}
	c.Hash = rowHash(e.New)
	setRow(c, e.New)
	return c
}

// setRow attaches the API form of row. Tokens and identities are reported by key
// only.
func setRow(c *operatorv1.Change, row proto.Message) {
	switch row := row.(type) {
	case *commandv1.SessionRow:
		c.Row = &operatorv1.Change_Session{Session: toSession(row)}
	case *commandv1.InterceptRow:
		c.Row = &operatorv1.Change_Intercept{Intercept: toIntercept(row)}
	case *commandv1.NodeRow:
		c.Row = &operatorv1.Change_Node{Node: toNode(row)}
	case *commandv1.ConfigRow:
		c.Row = &operatorv1.Change_Config{Config: &operatorv1.Config{
			Key: row.GetKey(), Value: row.GetValue(), ModifyRevision: row.GetModifyRevision(),
		}}
	case *commandv1.ServerRow:
		c.Row = &operatorv1.Change_Server{Server: &operatorv1.Server{
			Id: row.GetId(), Name: row.GetName(), Address: row.GetAddress(), Version: row.GetVersion(),
		}}
	case *commandv1.WorkloadRow:
		c.Row = &operatorv1.Change_Workload{Workload: describeWorkload(row)}
	}
}
