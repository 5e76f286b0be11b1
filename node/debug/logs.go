//go:build linux

package debug

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
	"trivet/internal/rpc/debugmd"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/logentry"
)

const (
	// maxFilters limits the number of filters in a request.
	maxFilters = 10
	// chunkEntries and chunkBytes bound one backlog message. Metropolis clients
	// accept at most 4 MiB.
	chunkEntries = 2000
	chunkBytes   = 1 << 20
)

func badQuery(format string, args ...any) error {
	return errs.Errorf(codes.InvalidArgument, format, args...)
}

// logQuery is a validated GetLogs request.
type logQuery struct {
	filter  logtree.Filter
	backlog int // entries, or logtree.Everything
	stream  bool
	// timestamps is described by [debugmd.Timestamps].
	timestamps bool
}

func parseLogQuery(req *debugapi.GetLogsRequest) (logQuery, error) {
	var q logQuery
	if n := len(req.GetFilters()); n > maxFilters {
		return q, badQuery("request has %d filters, limit is %d", n, maxFilters)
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
		return q, badQuery("only_raw and only_leveled are mutually exclusive")
	}
	switch mode := req.GetBacklogMode(); mode {
	case debugapi.GetLogsRequest_BACKLOG_DISABLE:
	case debugapi.GetLogsRequest_BACKLOG_ALL:
		q.backlog = logtree.Everything
	case debugapi.GetLogsRequest_BACKLOG_COUNT:
		if req.GetBacklogCount() <= 0 {
			return q, badQuery("backlog_count is %d, want more than 0", req.GetBacklogCount())
		}
		// Clamp to fit an int; the tree never holds this many entries.
		q.backlog = int(min(req.GetBacklogCount(), 1<<30))
	default:
		return q, badQuery("unknown backlog_mode %d", mode)
	}
	// The Metropolis API treats any other mode as disabled.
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
		minimum := f.LeveledWithMinimumSeverity.GetMinimum()
		if minimum < logentry.LeveledLogSeverity_INFO || minimum > logentry.LeveledLogSeverity_FATAL {
			return fmt.Errorf("invalid severity %d", minimum)
		}
		to.Minimum = max(to.Minimum, minimum)
	default:
		// Ignoring the filter would return entries that the caller excluded.
		return errors.New("unsupported filter type")
	}
	return nil
}

// GetLogs sends the matching backlog and then, if requested, streams new entries. A
// slow reader never blocks logging; it receives a count of the entries that it
// missed.
func (s *Service) GetLogs(req *debugapi.GetLogsRequest, out grpc.ServerStreamingServer[debugapi.GetLogsResponse]) error {
	return s.serveCall(out.Context(), call{
		method:  "GetLogs",
		details: map[string]any{"dn": req.GetDn(), "backlog": req.GetBacklogMode().String(), "stream": req.GetStreamMode().String()},
		handle: func(ctx context.Context, _ string) error {
			q, err := parseLogQuery(req)
			if err != nil {
				return err
			}
			for _, l := range s.cfg.MachineLogs {
				if err := l.check(q.filter.DN); err != nil {
					return err
				}
			}
			q.timestamps = metadataValue(ctx, debugmd.Timestamps) != ""
			if q.timestamps {
				_ = out.SetHeader(metadata.Pairs(debugmd.Timestamps, "true")) // if the stream is broken, Send fails too
			}
			return s.sendLogs(ctx, q, out.Send)
		},
	})
}

// Logs is the name of GetLogs in newer Metropolis versions.
func (s *Service) Logs(req *debugapi.GetLogsRequest, out grpc.ServerStreamingServer[debugapi.GetLogsResponse]) error {
	return s.GetLogs(req, out)
}

func (s *Service) sendLogs(ctx context.Context, q logQuery, send func(*debugapi.GetLogsResponse) error) error {
	r := s.cfg.Logs.Read(q.filter, q.backlog)
	defer r.Close()
	for _, dn := range r.Incomplete {
		notice := q.notice(dn, "earlier entries missed: the node keeps only the latest")
		if err := send(&debugapi.GetLogsResponse{BacklogEntries: []*logentry.LogEntry{notice}}); err != nil {
			return err
		}
	}
	for q.backlog != 0 {
		b, ok := r.Backlog(chunkEntries, chunkBytes)
		if !ok {
			break
		}
		if err := send(&debugapi.GetLogsResponse{BacklogEntries: s.batchEntries(q, b)}); err != nil {
			return err
		}
	}
	for q.stream {
		b, err := r.Next(ctx, 1, chunkBytes)
		if err != nil {
			return err
		}
		if err := send(&debugapi.GetLogsResponse{StreamEntries: s.batchEntries(q, b)}); err != nil {
			return err
		}
	}
	return nil
}

// batchEntries returns the entries of b, preceded by a notice if any were missed.
func (s *Service) batchEntries(q logQuery, b logtree.Batch) []*logentry.LogEntry {
	var entries []*logentry.LogEntry
	if b.Missed > 0 {
		s.cfg.Metrics.missed.WithLabelValues(missedReader).Add(float64(b.Missed))
		entries = append(entries, q.notice(q.filter.DN, fmt.Sprintf("%d entries missed: reader too slow", b.Missed)))
	}
	for i, e := range b.Entries {
		entries = append(entries, q.withTime(e, b.Times[i]))
	}
	return entries
}

// notice returns an entry of a kind that the query selects.
func (q logQuery) notice(dn, text string) *logentry.LogEntry {
	if !q.filter.AllowsRaw() {
		return logtree.Leveled(dn, time.Now(), max(q.filter.Minimum, logentry.LeveledLogSeverity_WARNING), "", text)
	}
	return q.withTime(logtree.Raw(dn, text, 0), time.Time{})
}

// withTime returns e, or a copy that starts with its time if the query asks for that.
func (q logQuery) withTime(e *logentry.LogEntry, at time.Time) *logentry.LogEntry {
	raw := e.GetRaw()
	if !q.timestamps || raw == nil {
		return e
	}
	prefix := " "
	if !at.IsZero() {
		prefix = at.Format(time.RFC3339Nano) + " "
	}
	return &logentry.LogEntry{Dn: e.GetDn(), Kind: &logentry.LogEntry_Raw_{Raw: &logentry.LogEntry_Raw{
		Data: prefix + raw.GetData(), OriginalLength: int64(len(prefix)) + raw.GetOriginalLength(),
	}}}
}
