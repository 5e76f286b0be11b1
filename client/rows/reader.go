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
	// atOnce is how many nodes are asked at the same time.
	atOnce = 64
	// maxMessage is what one message of a node may have; a row can be large.
	maxMessage = 64 << 20
)

// ReasonDisconnected: a node is not connected to the manager.
const ReasonDisconnected = "NODE_AWAY"

// Reader reads from nodes.
type Reader struct {
	Pool *client.Pool
	// Nodes are the names of those to read from; none: all that run modules.
	Nodes []string
	// Purpose is what the manager's audit says of it.
	Purpose string
}

// Failure says why a node was not read.
type Failure struct {
	Node string
	Err  error
}

// list returns the nodes to read from, by name.
func (r *Reader) list(ctx context.Context) ([]*operatorv1.Node, error) {
	api := operatorsvc.NewOperatorClient(r.Pool)
	missing := slices.Clone(r.Nodes)
	var out []*operatorv1.Node
	for page := new(operatorv1.Page); ; {
		res, err := api.ListNodes(ctx, &operatorv1.ListNodesRequest{Page: page})
		if err != nil {
			return nil, err
		}
		for _, n := range res.GetNodes() {
			// Of one that is not connected nobody knows what it has.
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
		return nil, errs.New(codes.NotFound, "NODE_NOT_FOUND", "there is no node %q", missing[0]).WithHint("`trivet node list` shows the nodes")
	case len(out) == 0:
		return nil, errs.New(codes.NotFound, "NO_MODULES", "no node runs modules").
			WithHint("say modules: {enabled: true} in the configuration of nodes")
	}
	return out, nil
}

// dial connects to nodes, of which there may be many.
func (r *Reader) dial(ctx context.Context, nodes []string) ([]*grpc.ClientConn, error) {
	var out []*grpc.ClientConn
	for part := range slices.Chunk(nodes, client.MaxRowNodes) {
		conns, err := r.Pool.DialRows(ctx, part, r.Purpose)
		if err != nil {
			hangUp(out)
			return nil, err
		}
		out = append(out, conns...)
	}
	return out, nil
}

func hangUp(conns []*grpc.ClientConn) {
	for _, c := range conns {
		c.Close()
	}
}

// Each calls do for each node, for several at once, as long as ctx lasts. It returns those
// for which do has failed, by name.
func (r *Reader) Each(ctx context.Context, do func(ctx context.Context, node string, api rowsvc.RowsClient) error) ([]Failure, error) {
	nodes, err := r.list(ctx)
	if err != nil {
		return nil, err
	}
	conns, err := r.dial(ctx, names(nodes))
	if err != nil {
		return nil, err
	}
	defer hangUp(conns)
	results := make([]Failure, len(nodes))
	free := make(chan struct{}, atOnce)
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			free <- struct{}{}
			defer func() { <-free }()
			results[i] = Failure{n.GetName(), explain(n, do(ctx, n.GetName(), api(conns[i])))}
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

func api(conn *grpc.ClientConn) rowsvc.RowsClient { return rowsvc.NewRowsClient(large{conn}) }

// large has calls take large messages.
type large struct{ *grpc.ClientConn }

func (l large) NewStream(ctx context.Context, d *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	return l.ClientConn.NewStream(ctx, d, method, append(opts, grpc.MaxCallRecvMsgSize(maxMessage))...)
}

// explain says it more simply if a node cannot answer.
func explain(n *operatorv1.Node, err error) error {
	if errs.Code(err) == codes.Unavailable && !n.GetConnected() {
		return errs.New(codes.Unavailable, ReasonDisconnected, "the node is not connected")
	}
	return err
}
