package rows

import (
	"context"

	rowv1 "trivet/proto/trivet/row/v1"
)

// Status returns a module's state and counters by node name, and the nodes that
// failed. The error is non-nil only if the nodes could not be listed or dialed.
func (r *Reader) Status(ctx context.Context, module string) (map[string]*rowv1.StatusResponse, []Failure, error) {
	return collect(ctx, r, nil, func(ctx context.Context, n *node) (resp *rowv1.StatusResponse, err error) {
		err = n.call(ctx, func(ctx context.Context) error {
			resp, err = n.api.Status(ctx, &rowv1.StatusRequest{Module: module})
			return err
		})
		return resp, err
	})
}

// collect calls the nodes that listNodes returns. The failures are sorted by node name.
func collect[T any](
	ctx context.Context,
	r *Reader,
	conditions []Condition,
	call func(context.Context, *node) (T, error),
) (map[string]T, []Failure, error) {
	listed, err := r.listNodes(ctx, conditions)
	if err != nil {
		return nil, nil, err
	}
	nodes, err := r.dial(ctx, listed)
	if err != nil {
		return nil, nil, err
	}
	defer closeAll(nodes)
	values, callErrs := make([]T, len(nodes)), make([]error, len(nodes))
	forEach(nodes, maxCalls, func(n *node) { values[n.index], callErrs[n.index] = call(ctx, n) })
	results := make(map[string]T)
	var failures []Failure
	for i, n := range nodes {
		if callErrs[i] != nil {
			failures = append(failures, Failure{n.name, n.explain(callErrs[i])})
		} else {
			results[n.name] = values[i]
		}
	}
	return results, failures, nil
}
