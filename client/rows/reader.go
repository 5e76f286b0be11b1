package rows

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/proto/trivet/row/v1/rowsvc"
)

const (
	// maxConcurrent limits the number of nodes called at the same time.
	maxConcurrent = 64
	// maxMessage limits the size of a response, which may hold very large rows.
	maxMessage = 64 << 20
)

// ReasonDisconnected means that a node is not connected to the manager.
const ReasonDisconnected = "NODE_AWAY"

// A Reader calls the Rows service on a set of nodes.
type Reader struct {
	Pool *client.Pool
	// Nodes names the nodes to read from. If it is empty, all nodes with modules
	// enabled are used.
	Nodes []string
	// Purpose is recorded in the manager's audit log.
	Purpose string
}

// A Failure is an error from one node.
type Failure struct {
	Node string
	Err  error
}

// listNodes returns the nodes to read from, sorted by name.
func (r *Reader) listNodes(ctx context.Context) ([]*operatorv1.Node, error) {
	api := operatorsvc.NewOperatorClient(r.Pool)
	missing := slices.Clone(r.Nodes)
	var out []*operatorv1.Node
	for page := new(operatorv1.Page); ; {
		res, err := api.ListNodes(ctx, &operatorv1.ListNodesRequest{Page: page})
		if err != nil {
			return nil, err
		}
		for _, n := range res.GetNodes() {
			// Include disconnected nodes, because their capabilities are unknown.
			if len(r.Nodes) == 0 && (n.GetModules() || !n.GetConnected()) || slices.Contains(r.Nodes, n.GetName()) {
				out = append(out, n)
			}
			missing = slices.DeleteFunc(missing, func(name string) bool { return name == n.GetName() })
		}
		if res.GetNextPageToken() == "" {
			break
		}
		page = &operatorv1.Page{Token: res.GetNextPageToken()}
	}
	switch {
	case len(missing) > 0:
		return nil, errs.New(codes.NotFound, "NODE_NOT_FOUND", "node %q not found", missing[0]).WithHint("run `trivet node list` to see the nodes")
	case len(out) == 0:
		return nil, errs.New(codes.NotFound, "NO_MODULES", "no node runs modules").
			WithHint("set modules: {enabled: true} in the node configuration")
	}
	return out, nil
}

// dial returns one connection per node, requesting relay tickets in batches.
func (r *Reader) dial(ctx context.Context, nodes []string) ([]*grpc.ClientConn, error) {
	var out []*grpc.ClientConn
	for part := range slices.Chunk(nodes, client.MaxRowNodes) {
		conns, err := r.Pool.DialRows(ctx, part, r.Purpose)
		if err != nil {
			closeAll(out)
			return nil, err
		}
		out = append(out, conns...)
	}
	return out, nil
}

// closeAll closes conns concurrently, because each takes a round trip to its node.
func closeAll(conns []*grpc.ClientConn) {
	var wg sync.WaitGroup
	for _, c := range conns {
		wg.Go(func() { c.Close() })
	}
	wg.Wait()
}

// Each calls fn concurrently for each node and returns the failures, sorted by node
// name. The error is non-nil only if the nodes could not be listed or dialed.
func (r *Reader) Each(ctx context.Context, fn func(ctx context.Context, node string, api rowsvc.RowsClient) error) ([]Failure, error) {
	nodes, err := r.listNodes(ctx)
	if err != nil {
		return nil, err
	}
	conns, err := r.dial(ctx, names(nodes))
	if err != nil {
		return nil, err
	}
	defer closeAll(conns)
	results := make([]Failure, len(nodes))
	slots := make(chan struct{}, maxConcurrent)
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			results[i] = Failure{n.GetName(), nodeError(n, fn(ctx, n.GetName(), newClient(conns[i])))}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(results, func(f Failure) bool { return f.Err == nil }), nil
}

func names(nodes []*operatorv1.Node) []string {
	out := make([]string, len(nodes))
	for i, n := range nodes {
		out[i] = n.GetName()
	}
	return out
}

func newClient(conn *grpc.ClientConn) rowsvc.RowsClient {
	return rowsvc.NewRowsClient(largeMessageConn{conn})
}

// largeMessageConn raises the receive limit of streams to maxMessage.
type largeMessageConn struct{ *grpc.ClientConn }

func (l largeMessageConn) NewStream(ctx context.Context, d *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	return l.ClientConn.NewStream(ctx, d, method, append(opts, grpc.MaxCallRecvMsgSize(maxMessage))...)
}

// nodeError replaces the transport error of a disconnected node with a clearer one.
func nodeError(n *operatorv1.Node, err error) error {
	if errs.Code(err) == codes.Unavailable && !n.GetConnected() {
		return errs.New(codes.Unavailable, ReasonDisconnected, "the node is not connected")
	}
	return err
}
