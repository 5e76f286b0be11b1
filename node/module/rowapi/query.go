package rowapi

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rowvalue"
	"trivet/node/module/sink/sqlite"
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
var errTruncated = errors.New("result truncated")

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
	ctx, cancel := context.WithTimeoutCause(ctx, s.queryTimeout, errs.New(codes.DeadlineExceeded, ReasonSlow, "query timed out after %s", s.queryTimeout).
		WithHint("narrow the query, for example with a WHERE clause"))
	defer cancel()
	// Only returning from the handler interrupts a blocked send. Without this
	// goroutine, a client that stops reading would hold its slot forever.
	done := make(chan error, 1)
	s.activeQueries.Go(func() {
		err := s.sendResults(ctx, req, send)
		release()
		done <- err
	})
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (s *Service) sendResults(ctx context.Context, req *rowv1.QueryRequest, send func(*rowv1.QueryResponse) error) error {
	maxRows := cmp.Or(min(int(req.GetMaxRows()), maxQueryRows), maxQueryRows)
	next, size, rows, bytes := new(rowv1.QueryResponse), 0, 0, 0
	var modules []string
	onHeader := func(names, tables []string) error {
		modules = tables
		for _, name := range names {
			next.Columns = append(next.Columns, &rowv1.Column{Name: name})
		}
		return nil
	}
	onRow := func(values []any) error {
		if rows == maxRows || bytes >= maxQueryBytes {
			next.Truncated = true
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
	}
	err := s.cfg.Store.Query(ctx, req.GetSql(), sqlite.Results{Header: onHeader, Row: onRow})
	if err != nil && !errors.Is(err, errTruncated) {
		return err
	}
	gaps, err := s.findGaps(ctx, modules)
	if err != nil {
		return err
	}
	for _, g := range gaps {
		next.Gaps = append(next.Gaps, &rowv1.Gap{Module: g.Module, Rows: g.Rows, After: g.After, Before: g.Before})
	}
	return send(next)
}

// findGaps returns the gaps recorded in the store, extended by the rows dropped
// since each module's last write.
func (s *Service) findGaps(ctx context.Context, modules []string) ([]sqlite.Gap, error) {
	gaps, err := s.cfg.Store.Gaps(ctx, modules)
	if err != nil {
		return nil, err
	}
	for _, module := range modules {
		stats := s.cfg.Router.Stats(sqlite.Name, module)
		if stats.Unrecorded == 0 {
			continue
		}
		i := slices.IndexFunc(gaps, func(g sqlite.Gap) bool { return g.Module == module })
		if i < 0 {
			i = len(gaps)
			gaps = append(gaps, sqlite.Gap{Module: module, After: stats.LastWrite.UnixMilli()})
		}
		gaps[i].Rows += stats.Unrecorded
		gaps[i].Before = time.Now().UnixMilli()
	}
	return gaps, nil
}
