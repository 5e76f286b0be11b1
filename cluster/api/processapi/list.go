package processapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/engine"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	processv1 "trivet/proto/trivet/process/v1"
	"trivet/proto/trivet/process/v1/processsvc"
)

const (
	// answerWithin is how long agents may take. Other servers get a little more.
	answerWithin  = 3 * time.Second
	relayedWithin = answerWithin + 2*time.Second
	// maxBytes of containers are in one message.
	maxBytes = 1 << 20
)

func byPod(a, b *deployer.ProcessInfo) int {
	x, y := a.GetContainer(), b.GetContainer()
	return cmp.Or(cmp.Compare(x.GetPodName(), y.GetPodName()), cmp.Compare(x.GetName(), y.GetName()), cmp.Compare(x.GetId(), y.GetId()))
}

// List implements the service.
func (s *Service) List(req *processv1.ListRequest, out grpc.ServerStreamingServer[processv1.ListResponse]) error {
	if req.GetLocalOnly() {
		return s.here(out.Context(), req.GetNode(), out.Send)
	}
	ctx, cancel := context.WithTimeout(out.Context(), relayedWithin)
	defer cancel()
	if req.GetNode() != "" {
		root, err := s.cfg.Core.Read(ctx, engine.Default, 0)
		if err != nil {
			return err
		}
		if _, ok := root.Node(req.GetNode()); !ok {
			return errs.New(codes.NotFound, "NODE_NOT_FOUND", "there is no node %q", req.GetNode()).WithHint("`trivet node list` shows the nodes")
		}
	}
	others, err := s.cfg.Others()
	if err != nil {
		return err
	}
	var wg sync.WaitGroup
	var mu sync.Mutex
	found := false // guarded by mu, as is sending
	send := func(r *processv1.ListResponse) error {
		mu.Lock()
		defer mu.Unlock()
		found = found || r.GetNode() != ""
		return out.Send(r)
	}
	for _, x := range others {
		wg.Go(func() {
			if err := relay(ctx, x, req.GetNode(), send); err != nil {
				// Whoever asked may be gone, which the end of the call says.
				_ = send(&processv1.ListResponse{Problem: fmt.Sprintf("the nodes of another server are missing: %s", errs.From(err))})
			}
		})
	}
	err = s.here(ctx, req.GetNode(), send)
	wg.Wait()
	if err == nil && !found && req.GetNode() != "" {
		err = errs.New(codes.Unavailable, "NODE_SILENT", "node %q tells no server what runs in its containers", req.GetNode()).
			WithHint("see whether the node is connected: trivet node list")
	}
	return err
}

// relay passes on what the nodes of another server say.
func relay(ctx context.Context, from processsvc.ProcessesClient, node string, send func(*processv1.ListResponse) error) error {
	stream, err := from.List(ctx, &processv1.ListRequest{Node: node, LocalOnly: true})
	for err == nil {
		var r *processv1.ListResponse
		if r, err = stream.Recv(); err == nil {
			err = send(r)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// here sends what the nodes say that are connected to this server; node: only that one.
func (s *Service) here(ctx context.Context, node string, send func(*processv1.ListResponse) error) error {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	type result struct {
		answered []*deployer.ProcessInfo
		missing  int
	}
	results := make(map[string]chan result)
	s.mu.Lock()
	for name, n := range s.nodes {
		if node != "" && node != name {
			continue
		}
		r := make(chan result, 1)
		results[name] = r
		go func() {
			answered, missing := n.list(ctx)
			r <- result{answered, missing}
		}()
	}
	s.mu.Unlock()
	var err error
	for _, name := range slices.Sorted(maps.Keys(results)) {
		r := <-results[name] // none is left behind
		problem := ""
		if r.missing > 0 {
			problem = fmt.Sprintf("node %s has not answered about %d of its containers", name, r.missing)
		}
		for first := true; err == nil && (first || len(r.answered) > 0); first = false {
			n := piece(r.answered)
			err = send(&processv1.ListResponse{Node: name, Containers: r.answered[:n], Problem: problem})
			r.answered, problem = r.answered[n:], ""
		}
	}
	return err
}

// piece is how many containers, one at least, go into a message.
func piece(list []*deployer.ProcessInfo) (n int) {
	for size := 0; n < len(list); n++ {
		if size += proto.Size(list[n]); n > 0 && size > maxBytes {
			break
		}
	}
	return n
}
