package apppages

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/modview"
	"trivet/client/rows/requeststats"
	"trivet/internal/errs"
)

const (
	// maxViews limits the open views. A new one closes the least recently read.
	maxViews = 4
	// viewIdle is how long a view outlives the last request for its page.
	viewIdle = time.Minute
	// A report is reused for minAge. An outage is reported for longer, because the browser
	// retries by itself and the next update connects to the nodes again, which is audited.
	minAge, minErrorAge = time.Second, 10 * time.Second
)

// A source is a [requeststats.View].
type source interface {
	Update(context.Context) (*requeststats.Report, error)
	Close()
}

// A viewSet keeps a view open for each query that a browser shows, so that a refresh reads only
// the new rows. An update outlives the request that began it, which the browser cancels with
// every key that the user types into a search.
type viewSet struct {
	wg sync.WaitGroup

	mu     sync.Mutex
	open   []*view // least recently read first
	closed bool
}

type view struct {
	query    requeststats.Query
	cancel   context.CancelFunc
	done     <-chan struct{}
	requests chan chan<- result
}

type result struct {
	report *requeststats.Report
	err    error
}

// update returns a current report, which the caller must not modify. It calls open if the query
// has no view.
func (s *viewSet) update(ctx context.Context, q requeststats.Query, open func() source) (*requeststats.Report, error) {
	for {
		v := s.get(q, open)
		if v == nil {
			return nil, context.Canceled
		}
		reply := make(chan result, 1)
		select {
		case v.requests <- reply:
		case <-v.done:
			continue // it was idle or evicted
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		select {
		case r := <-reply:
			return r.report, r.err
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// get returns the view of a query, or nil if the set is closed.
func (s *viewSet) get(q requeststats.Query, open func() source) *view {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil
	}
	if i := slices.IndexFunc(s.open, func(v *view) bool { return v.query == q }); i >= 0 {
		v := s.open[i]
		s.open = append(slices.Delete(s.open, i, i+1), v)
		return v
	}
	if len(s.open) == maxViews {
		s.open[0].cancel()
		s.open = slices.Delete(s.open, 0, 1)
	}
	ctx, cancel := context.WithCancel(context.Background())
	v := &view{query: q, cancel: cancel, done: ctx.Done(), requests: make(chan chan<- result)}
	s.open = append(s.open, v)
	s.wg.Go(func() {
		v.serve(ctx, open())
		s.mu.Lock()
		defer s.mu.Unlock()
		s.open = slices.DeleteFunc(s.open, func(other *view) bool { return other == v })
		cancel()
	})
	return v
}

// serve answers requests until ctx is done or the view is idle.
func (v *view) serve(ctx context.Context, src source) {
	defer src.Close()
	var last result
	var expires time.Time
	for {
		select {
		case reply := <-v.requests:
			if !time.Now().Before(expires) {
				limited, cancel := context.WithTimeout(ctx, modview.ScanTimeout)
				last.report, last.err = src.Update(limited)
				cancel()
				expires = time.Now().Add(minAge)
				if errs.Code(last.err) == codes.Unavailable {
					expires = time.Now().Add(minErrorAge)
				}
			}
			reply <- last
		case <-time.After(viewIdle):
			return
		case <-ctx.Done():
			return
		}
	}
}

func (s *viewSet) close() {
	s.mu.Lock()
	s.closed = true
	for _, v := range s.open {
		v.cancel()
	}
	s.mu.Unlock()
	s.wg.Wait()
}
