package debug

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/logentry"
)

const (
	// maxFilters is how many filters a request may have.
	maxFilters = 10
	// chunkEntries and chunkBytes bound a message with entries of the backlog.
	// Stock clients take 4 MiB.
	chunkEntries = 2000
	chunkBytes   = 1 << 20
)

// ReasonQuery is the reason of an error about what logs were asked for.
const ReasonQuery = "BAD_LOG_QUERY"

func badQuery(format string, args ...any) error {
	return errs.New(codes.InvalidArgument, ReasonQuery, format, args...)
}

// logQuery is a request, understood.
type logQuery struct {
	filter  logtree.Filter
	backlog int // entries, or logtree.Everything
	stream  bool
}

// parseLogs reads a request for logs.
func parseLogs(req *debugapi.GetLogsRequest) (logQuery, error) {
	var q logQuery
	if n := len(req.GetFilters()); n > maxFilters {
		return q, badQuery("%d filters are more than %d", n, maxFilters)
	}
	dn, err := logtree.ParseDN(req.GetDn())
	if err != nil {
		return q, badQuery("invalid DN: %w", err)
	}
	q.filter.DN = dn
	for i, f := range req.GetFilters() {
		if err := addFilter(&q.filter, f); err != nil {
			return q, badQuery("filter %d: %w", i, err)
		}
	}
	if q.filter.OnlyRaw && q.filter.OnlyLeveled {
		return q, badQuery("only_raw and only_leveled leave nothing")
	}
	switch mode := req.GetBacklogMode(); mode {
	case debugapi.GetLogsRequest_BACKLOG_DISABLE:
	case debugapi.GetLogsRequest_BACKLOG_ALL:
		q.backlog = logtree.Everything
	case debugapi.GetLogsRequest_BACKLOG_COUNT:
		if req.GetBacklogCount() <= 0 {
			return q, badQuery("backlog_count is %d, want more than 0", req.GetBacklogCount())
		}
		// More than there can be is the same as all.
		q.backlog = int(min(req.GetBacklogCount(), 1<<30))
	default:
		return q, badQuery("unknown backlog_mode %d", mode)
	}
	// The contract takes every other mode as none.
	q.stream = req.GetStreamMode() == debugapi.GetLogsRequest_STREAM_UNBUFFERED
	return q, nil
}

func addFilter(to *logtree.Filter, f *logentry.LogFilter) error {
	switch f := f.GetFilter().(type) {
	case *logentry.LogFilter_WithChildren_:
		to.Children = true
	case *logentry.LogFilter_OnlyRaw_:
		to.OnlyRaw = true
	case *logentry.LogFilter_OnlyLeveled_:
		to.OnlyLeveled = true
	case *logentry.LogFilter_LeveledWithMinimumSeverity_:
		least := f.LeveledWithMinimumSeverity.GetMinimum()
		if least < logentry.LeveledLogSeverity_INFO || least > logentry.LeveledLogSeverity_FATAL {
			return fmt.Errorf("invalid severity %d", least)
		}
		to.Minimum = max(to.Minimum, least)
	default:
		// Without it the caller would get what it did not want.
		return errors.New("this node does not know it")
	}
	return nil
}

// GetLogs implements the contract.
func (s *Service) GetLogs(req *debugapi.GetLogsRequest, out grpc.ServerStreamingServer[debugapi.GetLogsResponse]) error {
	return s.run(out.Context(), call{
		method: "GetLogs", roles: s.inspectRoles(),
		what: map[string]any{"dn": req.GetDn(), "backlog": req.GetBacklogMode().String(), "stream": req.GetStreamMode().String()},
		do: func(ctx context.Context, _ string) error {
			q, err := parseLogs(req)
			if err != nil {
				return err
			}
			return s.sendLogs(ctx, q, out.Send)
		},
	})
}

// Logs is GetLogs for newer peers.
func (s *Service) Logs(req *debugapi.GetLogsRequest, out grpc.ServerStreamingServer[debugapi.GetLogsResponse]) error {
	return s.GetLogs(req, out)
}

func (s *Service) sendLogs(ctx context.Context, q logQuery, send func(*debugapi.GetLogsResponse) error) error {
	r := s.cfg.Logs.Read(q.filter, q.backlog)
	defer r.Close()
	for q.backlog != 0 {
		b, ok := r.Backlog(chunkEntries, chunkBytes)
		if !ok {
			break
		}
		if err := send(&debugapi.GetLogsResponse{BacklogEntries: s.entries(q, b)}); err != nil {
			return err
		}
	}
	for q.stream {
		b, err := r.Next(ctx, 1, chunkBytes)
		if err != nil {
			return err
		}
		if err := send(&debugapi.GetLogsResponse{StreamEntries: s.entries(q, b)}); err != nil {
			return err
		}
	}
	return nil
}

// entries are those of a batch; one in front tells of what was missed.
func (s *Service) entries(q logQuery, b logtree.Batch) []*logentry.LogEntry {
	if b.Missed == 0 {
		return b.Entries
	}
	s.cfg.Metrics.missed.WithLabelValues(missedReader).Add(float64(b.Missed))
	return append([]*logentry.LogEntry{missedEntry(q.filter, b.Missed)}, b.Entries...)
}

// missedEntry says how many entries a reader did not get, in a form that its own
// filter lets through.
func missedEntry(f logtree.Filter, n uint64) *logentry.LogEntry {
	text := fmt.Sprintf("%d entries missed: they were read too slowly", n)
	if f.OnlyLeveled || f.Minimum != logentry.LeveledLogSeverity_INVALID {
		return logtree.Leveled(f.DN, time.Now(), max(f.Minimum, logentry.LeveledLogSeverity_WARNING), "", text)
	}
	return logtree.Raw(f.DN, text, 0)
}
