//go:build linux

package tricorder

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/engine"
	"trivet/internal/errs"
	"trivet/internal/rpc/listing"
	"trivet/internal/runtime/panics"
	"trivet/proto/tricorder/deployer"
	processv1 "trivet/proto/trivet/process/v1"
	"trivet/proto/trivet/process/v1/processsvc"
)

const (
	// agentTimeout bounds the wait for agents, and forwardTimeout the wait for other
	// servers.
	agentTimeout   = 3 * time.Second
	forwardTimeout = agentTimeout + 2*time.Second
	// maxBytes is the target size of a response message.
	maxBytes = 1 << 20
)

func byPod(a, b *deployer.ProcessInfo) int {
	x, y := a.GetContainer(), b.GetContainer()
	return cmp.Or(cmp.Compare(x.GetPodName(), y.GetPodName()), cmp.Compare(x.GetName(), y.GetName()), cmp.Compare(x.GetId(), y.GetId()))
}

// List streams the processes of one node or of all nodes.
func (s *ProcessService) List(req *processv1.ListRequest, out grpc.ServerStreamingServer[processv1.ListResponse]) error {
	if req.GetLocalOnly() {
		return s.listLocal(out.Context(), req.GetNode(), out.Send)
	}
	ctx, cancel := context.WithTimeout(out.Context(), forwardTimeout)
	defer cancel()
	if req.GetNode() != "" {
		root, err := s.cfg.Core.Read(ctx, engine.Default, 0)
		if err != nil {
			return err
		}
		if _, ok := root.Node(req.GetNode()); !ok {
			return errs.Errorf(codes.NotFound, "node %q not found", req.GetNode()).WithHint("run `trivet admin node list` to list nodes")
		}
	}
	others, err := s.cfg.Others()
	if err != nil {
		return err
	}
	wg := panics.Group{Cancel: cancel}
	merger := &listMerger{out: out, sources: make(map[string]int)}
	for i, peer := range others {
		send := merger.sendFrom(i)
		wg.Go(func() {
			if err := listRemote(ctx, peer, req.GetNode(), send); err != nil {
				// If this fails, the RPC itself has ended.
				_ = send(&processv1.ListResponse{Problem: fmt.Sprintf("cannot list the nodes of another server: %s", errs.From(err))})
			}
		})
	}
	err = s.listLocal(ctx, req.GetNode(), merger.sendFrom(len(others)))
	wg.Wait()
	if err == nil && len(merger.sources) == 0 && req.GetNode() != "" {
		err = errs.Errorf(codes.Unavailable, "node %q is not reporting processes to any server", req.GetNode()).
			WithHint("check that the node is connected with `trivet admin node list`")
	}
	return err
}

// A listMerger merges the responses of several servers into one stream. An upstream agent can have a stream
// to several servers. The first to respond is its source.
type listMerger struct {
	mu      sync.Mutex
	out     grpc.ServerStreamingServer[processv1.ListResponse] // guarded by mu
	sources map[string]int                                     // guarded by mu; the server of each node
}

// sendFrom returns a function that sends the responses of one server, except for the nodes that have another source.
func (m *listMerger) sendFrom(server int) func(*processv1.ListResponse) error {
	return func(r *processv1.ListResponse) error {
		m.mu.Lock()
		defer m.mu.Unlock()
		if source, ok := m.sources[r.GetNode()]; ok && source != server {
			return nil
		}
		if r.GetNode() != "" {
			m.sources[r.GetNode()] = server
		}
		return m.out.Send(r)
	}
}

// listRemote forwards the responses of another server.
func listRemote(ctx context.Context, from processsvc.ProcessesClient, node string, send func(*processv1.ListResponse) error) error {
	stream, err := from.List(ctx, &processv1.ListRequest{Node: node, LocalOnly: true})
	if err != nil {
		return err
	}
	return listing.ForEachMessage(stream, send)
}

// listLocal queries the nodes connected to this server, or only the named one.
func (s *ProcessService) listLocal(ctx context.Context, node string, send func(*processv1.ListResponse) error) error {
	ctx, cancel := context.WithTimeout(ctx, agentTimeout)
	defer cancel()
	type result struct {
		reported []*deployer.ProcessInfo
		problem  string
	}
	results, root := make(map[string]chan result), s.cfg.Core.Root()
	s.mu.Lock()
	nodes := maps.Clone(s.nodes)
	s.mu.Unlock()
	for key, n := range nodes {
		name := key.node
		row, _ := root.Node(name)
		// Several upstream agents may claim a node. The one that registered it has precedence.
		displaced := row.GetIdentity() != key.identity && HasStreamFrom(s.cfg.View, name, row.GetIdentity())
		wanted := node == "" || node == name
		if !wanted || displaced || results[name] != nil {
			continue
		}
		r := make(chan result, 1)
		results[name] = r
		go func() {
			defer panics.Recover(func(err error) { r <- result{problem: "could not be listed: " + err.Error()} })
			reported, problem := n.list(ctx)
			r <- result{reported, problem}
		}()
	}
	var err error
	for _, name := range slices.Sorted(maps.Keys(results)) {
		r := <-results[name] // wait for every goroutine, even after an error
		problem := ""
		if r.problem != "" {
			problem = fmt.Sprintf("node %s %s", name, r.problem)
		}
		// A node without containers still gets one response, which carries its problem.
		for first := true; err == nil && (first || len(r.reported) > 0); first = false {
			n := batchLen(r.reported)
			err = send(&processv1.ListResponse{Node: name, Containers: r.reported[:n], Problem: problem})
			r.reported, problem = r.reported[n:], ""
		}
	}
	return err
}

// batchLen returns how many containers fit in one message, at least one unless list
// is empty.
func batchLen(list []*deployer.ProcessInfo) (n int) {
	for size := 0; n < len(list); n++ {
		size += proto.Size(list[n])
		if n > 0 && size > maxBytes {
			break
		}
	}
	return n
}
