//go:build linux

package operatorapi

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// watchCatalog streams the workloads of a catalog that has no history, so every stream
// starts with the full state.
func (s *Service) watchCatalog(stream grpc.ServerStreamingServer[operatorv1.WatchResponse]) error {
	ctx := stream.Context()
	if err := s.cfg.Catalog.Ready(ctx); err != nil {
		return err
	}
	changes := s.cfg.Catalog.Watch(catalog.Topic{})
	defer changes.Close()
	w := watcher{stream: stream, tables: map[fsm.Table]bool{fsm.TableWorkloads: true}}
	sent := make(map[catalog.Key]*operatorv1.Workload)
	listing := catalog.NewListing(s.cfg.Catalog, func(string) bool { return true })
	for first := true; ; first = false {
		batch := fsm.Batch{Root: s.cfg.Core.Root(), Full: first}
		changed, all := changes.Take()
		for _, key := range listing.Stale(changed, all || first) {
			e := fsm.Event{Revision: batch.Root.Revision(), Table: fsm.TableWorkloads, Key: key.String(), Op: fsm.Delete}
			row, ok := listing.Get(key)
			switch described := describeWorkload(row); {
			case ok && !proto.Equal(sent[key], described):
				sent[key], e.Op, e.New = described, fsm.Put, row
			case !ok && sent[key] != nil:
				delete(sent, key)
			default:
				continue // nothing that the client sees has changed
			}
			batch.Events = append(batch.Events, e)
		}
		if err := w.send(batch); err != nil {
			return err
		}
		select {
		case <-changes.Changed():
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			return errs.Errorf(codes.Unavailable, "this server is shutting down").WithHint("reconnect to another server")
		}
	}
}
