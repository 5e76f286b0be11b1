package rowapi

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rowvalue"
	rowv1 "trivet/proto/trivet/row/v1"
)

const (
	// queryTime is what a query may take, and queryRows and queryBytes what it may give.
	queryTime  = 20 * time.Second
	queryRows  = 100_000
	queryBytes = 32 << 20
	// maxSQL bounds the text of a query, in bytes.
	maxSQL = 64 << 10
)

// ReasonSlow: a query took too long.
const ReasonSlow = "QUERY_TOO_SLOW"

// errEnough ends a query that has given what it may.
var errEnough = errors.New("enough")

// Query implements the service.
func (s *Service) Query(req *rowv1.QueryRequest, out grpc.ServerStreamingServer[rowv1.QueryResponse]) error {
	return errs.Status(s.query(out.Context(), req, out.Send))
}

func (s *Service) query(ctx context.Context, req *rowv1.QueryRequest, send func(*rowv1.QueryResponse) error) error {
	if n := len(req.GetSql()); n > maxSQL {
		return errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "the query has %d bytes, at most %d", n, maxSQL)
	}
	leave, err := s.enter(ctx, s.queries, "query", req.GetSql())
	if err != nil {
		return err
	}
	defer leave()
	ctx, cancel := context.WithTimeoutCause(ctx, queryTime, errs.New(codes.DeadlineExceeded, ReasonSlow, "the query took longer than %s", queryTime).
		WithHint("ask for less, as with a WHERE"))
	defer cancel()
	most := cmp.Or(min(int(req.GetMaxRows()), queryRows), queryRows)
	next, size, rows, bytes := new(rowv1.QueryResponse), 0, 0, 0
	var modules []string
	err = s.cfg.Rows.Query(ctx, req.GetSql(), func(names, tables []string) error {
		modules = tables
		for _, name := range names {
			next.Columns = append(next.Columns, &rowv1.Column{Name: name})
		}
		return nil
	}, func(values []any) error {
		if rows == most || bytes >= queryBytes {
			next.More = true
			return errEnough
		}
		m := rowvalue.EncodeRow(values)
		next.Rows = append(next.Rows, m)
		n := proto.Size(m)
		rows, size, bytes = rows+1, size+n, bytes+n
		if size < messageBytes {
			return nil
		}
		full := next
		next, size = new(rowv1.QueryResponse), 0
		return send(full)
	})
	if err != nil && !errors.Is(err, errEnough) {
		return err
	}
	gaps, err := s.cfg.Rows.Gaps(ctx, modules)
	if err != nil {
		return err
	}
	for _, g := range gaps {
		next.Gaps = append(next.Gaps, &rowv1.Gap{Module: g.Module, Rows: g.Rows, After: g.After, Before: g.Before})
	}
	return send(next)
}
