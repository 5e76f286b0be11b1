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
	// Limits on the duration and result of one query.
	queryTimeout  = 20 * time.Second
	maxQueryRows  = 100_000
	maxQueryBytes = 32 << 20
	// maxSQL limits the length of a query in bytes.
	maxSQL = 64 << 10
)

// ReasonSlow means that a query timed out.
const ReasonSlow = "QUERY_TOO_SLOW"

// errTruncated stops a query that has reached the result limit.
var errTruncated = errors.New("enough")

// Query runs a read-only SQL statement and streams the result.
func (s *Service) Query(req *rowv1.QueryRequest, out grpc.ServerStreamingServer[rowv1.QueryResponse]) error {
	return errs.Status(s.query(out.Context(), req, out.Send))
}

func (s *Service) query(ctx context.Context, req *rowv1.QueryRequest, send func(*rowv1.QueryResponse) error) error {
	if n := len(req.GetSql()); n > maxSQL {
		return errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "query is %d bytes long, limit is %d", n, maxSQL)
	}
	release, err := s.admit(ctx, s.queries, "query", req.GetSql())
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeoutCause(ctx, queryTimeout, errs.New(codes.DeadlineExceeded, ReasonSlow, "query timed out after %s", queryTimeout).
		WithHint("narrow the query, for example with a WHERE clause"))
	defer cancel()
	maxRows := cmp.Or(min(int(req.GetMaxRows()), maxQueryRows), maxQueryRows)
	next, size, rows, bytes := new(rowv1.QueryResponse), 0, 0, 0
	var modules []string
	err = s.cfg.Rows.Query(ctx, req.GetSql(), func(names, tables []string) error {
		modules = tables
		for _, name := range names {
			next.Columns = append(next.Columns, &rowv1.Column{Name: name})
		}
		return nil
	}, func(values []any) error {
		if rows == maxRows || bytes >= maxQueryBytes {
			next.More = true
			return errTruncated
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
	if err != nil && !errors.Is(err, errTruncated) {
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
