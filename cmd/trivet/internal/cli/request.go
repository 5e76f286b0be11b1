package cli

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// A Request is the input of a command that calls the operator API.
type Request struct {
	Ctx  context.Context
	Args []string
	API  operatorsvc.OperatorClient
}

// WithAPI returns a cobra RunE function that connects to the cluster and calls fn
// within the command's timeout.
func (a *App) WithAPI(fn func(Request) error) func(*cobra.Command, []string) error {
	return a.WithAPITimeout(DefaultTimeout, fn)
}

// WithAPITimeout is like [App.WithAPI] with a different default timeout.
func (a *App) WithAPITimeout(timeout time.Duration, fn func(Request) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx, cancel := a.TimeoutOr(cmd.Context(), timeout)
		defer cancel()
		pool, err := a.Dial(ctx)
		if err != nil {
			return err
		}
		defer pool.Close()
		return fn(Request{Ctx: ctx, Args: args, API: operatorsvc.NewOperatorClient(pool)})
	}
}

// AllPages fetches every page of a list. It returns the items and the revision of
// the last page.
func AllPages[M any](fetch func(*operatorv1.Page) (items []M, next string, revision uint64, err error)) ([]M, uint64, error) {
	var all []M
	page := &operatorv1.Page{}
	for {
		items, next, revision, err := fetch(page)
		if err != nil {
			return nil, 0, err
		}
		all = append(all, items...)
		if next == "" {
			return all, revision, nil
		}
		page = &operatorv1.Page{Token: next}
	}
}

// ListConfigKeys returns all cluster configuration keys and their revision.
func ListConfigKeys(q Request) ([]*operatorv1.ConfigKey, uint64, error) {
	return AllPages(func(p *operatorv1.Page) ([]*operatorv1.ConfigKey, string, uint64, error) {
		r, err := q.API.ListConfig(q.Ctx, &operatorv1.ListConfigRequest{Page: p})
		return r.GetKeys(), r.GetNextPageToken(), r.GetRevision(), err
	})
}

// ForEachMessage calls fn for each message until the stream ends or fn fails.
func ForEachMessage[M any](stream grpc.ServerStreamingClient[M], fn func(*M) error) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := fn(m); err != nil {
			return err
		}
	}
}

// ListNodes returns all nodes and the revision at which they were read.
func ListNodes(ctx context.Context, api operatorsvc.OperatorClient) ([]*operatorv1.Node, uint64, error) {
	return AllPages(func(p *operatorv1.Page) ([]*operatorv1.Node, string, uint64, error) {
		r, err := api.ListNodes(ctx, &operatorv1.ListNodesRequest{Page: p})
		return r.GetNodes(), r.GetNextPageToken(), r.GetRevision(), err
	})
}
