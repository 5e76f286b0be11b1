package client

import (
	"fmt"
	"net/http"
	"strconv"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"

	"trivet/internal/http/httpwatch"
)

const (
	// requestBurst is the number of seconds' worth of request events allowed at once.
	requestBurst = 5
	// summaryInterval is the period that an EventOmitted covers.
	summaryInterval = time.Second
)

// A Request describes an HTTP/1, HTTP/2 or gRPC request to the local process.
type Request struct {
	// Method and Path are as the caller sent them, up to 512 bytes, and may contain control
	// characters. Path has no query.
	Method, Path string
	// Status is the HTTP status code, or 0 if there was no response.
	Status int
	// GRPCStatus is the name of the gRPC status code, such as "NotFound", if there was one.
	GRPCStatus string
	// Complete is set if the response reached its end.
	Complete bool
}

// A requestLog turns exchanges into events. While they exceed its rate, it only counts them.
type requestLog struct {
	s     *Session
	limit *rate.Limiter

	mu                   sync.Mutex
	omitted, omittedFail uint64      // guarded by mu; since the last summary
	summary              *time.Timer // guarded by mu; nil unless requests are being summarized
}

func newRequestLog(s *Session) *requestLog {
	return &requestLog{s: s, limit: rate.NewLimiter(rate.Limit(s.opts.RequestRate), requestBurst*s.opts.RequestRate)}
}

// record reports an exchange on the connection that conn announced.
func (l *requestLog) record(conn *Event, e *httpwatch.Exchange) {
	if !l.admit(e) {
		return
	}
	r := &Request{Method: string(e.Method), Path: string(e.Path), Status: e.Status, Complete: e.Complete}
	if code, err := strconv.ParseUint(e.GRPCStatus, 10, 32); err == nil {
		r.GRPCStatus = codes.Code(code).String()
	}
	l.s.emit(Event{Kind: EventRequest, Intercept: conn.Intercept, From: conn.From, ID: conn.ID, Request: r, Duration: e.End.Sub(e.Start)})
}

// admit counts e and reports whether it gets an event of its own.
func (l *requestLog) admit(e *httpwatch.Exchange) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.summary == nil {
		if l.limit.AllowN(e.End, 1) {
			return true
		}
		l.summary = time.AfterFunc(summaryInterval, l.summarize)
	}
	l.omitted++
	grpcFailed := e.GRPCStatus != "" && e.GRPCStatus != "0"
	if !e.Complete || e.Status >= http.StatusInternalServerError || grpcFailed {
		l.omittedFail++
	}
	return false
}

// summarize emits EventOmitted, and returns to single events if the rate has dropped.
func (l *requestLog) summarize() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.summary == nil {
		return
	}
	if l.omitted > 0 {
		l.s.emit(Event{
			Kind: EventOmitted, Count: l.omitted,
			Message: fmt.Sprintf("%d more requests, %d failed (too many to list)", l.omitted, l.omittedFail),
		})
	}
	l.summary.Stop()
	if l.omitted > uint64(l.s.opts.RequestRate) {
		l.summary.Reset(summaryInterval)
	} else {
		l.summary = nil
	}
	l.omitted, l.omittedFail = 0, 0
}
