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

// Request is what a command that asks and answers works with.
type Request struct {
	Ctx  context.Context
	Args []string
	API  operatorsvc.OperatorClient
}

// WithAPI makes the body of such a command: it connects, calls and disconnects
// within the command's timeout.
func (a *App) WithAPI(do func(Request) error) func(*cobra.Command, []string) error {
	return a.WithAPITimeout(DefaultTimeout, do)
}

// WithAPITimeout is ask with another default of --timeout.
func (a *App) WithAPITimeout(timeout time.Duration, do func(Request) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx, cancel := a.TimeoutOr(cmd.Context(), timeout)
		defer cancel()
		pool, err := a.Dial(ctx)
		if err != nil {
			return err
		}
		defer pool.Close()
		return do(Request{Ctx: ctx, Args: args, API: operatorsvc.NewOperatorClient(pool)})
	}
}

// AllPages asks for all pages of a list. The revision is that of the last one.
func AllPages[M any](ask func(*operatorv1.Page) (items []M, next string, revision uint64, err error)) ([]M, uint64, error) {
	var all []M
	page := &operatorv1.Page{}
	for {
		items, next, revision, err := ask(page)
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

func ListConfigKeys(q Request) ([]*operatorv1.ConfigKey, uint64, error) {
	return AllPages(func(p *operatorv1.Page) ([]*operatorv1.ConfigKey, string, uint64, error) {
		r, err := q.API.ListConfig(q.Ctx, &operatorv1.ListConfigRequest{Page: p})
		return r.GetKeys(), r.GetNextPageToken(), r.GetRevision(), err
	})
}

// ForEachMessage calls do for every message of a stream, to its end.
func ForEachMessage[M any](stream grpc.ServerStreamingClient[M], do func(*M) error) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := do(m); err != nil {
			return err
		}
	}
}
