package httproute

import (
	"cmp"
	"context"
	"sync"
	"time"

	"trivet/internal/http/httpbody"
	"trivet/internal/http/httpcatch"
	"trivet/internal/runtime/panics"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

const (
	// catchGrace is how long an exchange that already matches a catch may take to end. It is
	// then sent as far as it has come.
	catchGrace = 10 * time.Second
	// maxUndecided is how long after the catch's own duration the bytes of an undecided exchange
	// are kept. Streams would otherwise hold their memory for days.
	maxUndecided = 5 * time.Minute
	// Parts beyond largePart leave the last quarter of MaxTapBytes to smaller parts.
	largePart, maxLargeBytes = 64 << 10, MaxTapBytes / 4 * 3
)

// A Catch makes a [Tap] keep each request with its response until the outcome is known, and
// pass on only the exchanges that match.
type Catch struct {
	Condition *httpcatch.Condition
	// OnUnsearched is called for each response that may have the condition's text in a part that
	// could not be searched. It must not block.
	OnUnsearched func()
	// grace replaces catchGrace in tests.
	grace time.Duration
}

// A Caught is the copy of an exchange that has matched a [Catch].
type Caught struct {
	// Header lacks the fields that say where the exchange took place.
	Header *carrierv1.Caught
	// Parts holds the bytes of Header.Parts.
	Parts [][]byte
}

// The parts of an exchange, in the order of [carrierv1.Caught.Parts].
const (
	requestHead = iota
	requestBody
	requestTrailer
	responseHead
	responseBody
	responseTrailer
	numParts
)

// A recording is the copy of one exchange for one catch. Its methods never block.
type recording struct {
	tap   *Tap
	start time.Time
	http2 bool
	// workers counts the recording until it is decided, and then its delivery.
	workers *sync.WaitGroup
	// deliver sends a copy that has matched.
	deliver func(*Caught)

	mu sync.Mutex
	// mu guards the remaining fields.
	outcome         httpcatch.Outcome // Ending is pending until the response has ended
	sent, firstByte time.Duration
	requestErr      error
	// uploading is set until the request has ended, which may be after the response.
	uploading bool
	// callerLeft is set if the caller has closed first, so that the application is not to blame
	// for a missing response.
	callerLeft bool
	parts      [numParts][]byte
	sizes      [numParts]int64 // also counts what was not kept, so sizes[i] >= len(parts[i])
	// held is the number of bytes reserved from the tap, which is the total capacity of parts.
	held int
	// lost is set once the parts are given up. The recording goes on, because only a loss that
	// matches is worth a report.
	lost bool
	// skipsBody is set if only a broken connection can still make the response match.
	skipsBody bool
	timer     *time.Timer // nil once the exchange is decided
}

// recordings are the copies of one exchange. The request must be finished and the response
// ended, or else they must be discarded.
type recordings []*recording

func (s *serveState) startRecordings(ctx context.Context, d Decision, http2, grpc bool) (all recordings) {
	for _, tap := range d.Taps {
		if tap.Catch == nil {
			continue
		}
		r := &recording{
			tap: tap, start: time.Now(), http2: http2, workers: &s.workers, uploading: true,
			outcome: httpcatch.Outcome{GRPC: grpc, Ending: carrierv1.Caught_ENDING_PENDING},
		}
		r.deliver = func(c *Caught) {
			ctx, cancel := context.WithTimeout(ctx, tapLinger)
			defer cancel()
			if c == nil || s.router.SendCaught(ctx, tap.To, c) != nil {
				tap.OnDrop()
			}
		}
		s.workers.Add(1)
		r.mu.Lock()
		// The lock keeps checkUnfinished from finding no timer, which would mean decided.
		r.timer = time.AfterFunc(tap.Catch.Condition.SlowerThan()+tap.Catch.gracePeriod(), r.checkUnfinished)
		r.mu.Unlock()
		all = append(all, r)
	}
	return all
}

func (c *Catch) gracePeriod() time.Duration {
	if c.Condition.SlowerThan() > 0 {
		return cmp.Or(c.grace, httpcatch.SlowGrace)
	}
	return cmp.Or(c.grace, catchGrace)
}

// hasText searches a copy, which is nil if it was lost.
func (c *Catch) hasText(caught *Caught) bool {
	found, complete := c.Condition.Text() == "", false
	if caught != nil {
		parts := caught.Parts
		found, complete = httpbody.Search(c.Condition.Text(), parts[responseHead], parts[responseBody], parts[responseTrailer])
		body := caught.Header.GetParts()[responseBody]
		complete = complete && body.GetKept() == body.GetSize()
	}
	if !found && !complete {
		c.OnUnsearched()
	}
	return found
}

// update calls f for each undecided recording, and decides the recordings that f completes.
func (all recordings) update(f func(*recording)) {
	for _, r := range all {
		r.update(f)
	}
}

func (r *recording) update(f func(*recording)) {
	defer panics.Recover(r.abandon)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.timer != nil {
		f(r)
	}
	if r.timer != nil && !r.uploading && !r.isPending() {
		r.decideLocked(r.tap.Catch.Condition.Match(r.outcome))
	}
}

// abandon drops the recording after a panic. The exchange itself goes on.
func (r *recording) abandon(error) {
	r.tap.OnDrop()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.loseLocked()
	if r.timer != nil {
		r.timer.Stop()
		r.timer = nil
		r.workers.Done()
	}
}

func (r *recording) isPending() bool { return r.outcome.Ending == carrierv1.Caught_ENDING_PENDING }

// write appends to a part.
func (all recordings) write(part int, p []byte) {
	all.update(func(r *recording) {
		limit := httpcatch.MaxHead
		switch {
		case part >= responseHead && !r.isPending():
			return
		case part == responseBody && r.skipsBody:
			limit = 0
		case part == requestBody, part == responseBody:
			limit = httpcatch.MaxBody
		}
		r.sizes[part] += int64(len(p))
		r.appendLocked(part, p[:min(len(p), limit-len(r.parts[part]))], limit)
	})
}

func (r *recording) appendLocked(part int, p []byte, limit int) {
	if r.lost {
		return
	}
	data := r.parts[part]
	if need := len(data) + len(p); need > cap(data) {
		size := min(max(need, 2*cap(data)), limit)
		crowds := size > largePart && r.tap.bytes.Load() > maxLargeBytes
		if crowds || !r.tap.reserve(size-cap(data)) {
			r.loseLocked()
			return
		}
		r.held += size - cap(data)
		data = append(make([]byte, 0, size), data...)
	}
	r.parts[part] = append(data, p...)
}

// loseLocked gives up the parts. If the exchange matches, it is reported as dropped.
func (r *recording) loseLocked() {
	r.tap.release(r.held)
	r.held, r.parts, r.lost = 0, [numParts][]byte{}, true
}

// finishRequest ends the request, which is incomplete if err is not nil.
func (all recordings) finishRequest(err error) {
	all.update(func(r *recording) {
		r.uploading, r.requestErr = false, err
		if err == nil && r.sizes[requestBody] > 0 {
			r.sent = time.Since(r.start)
		}
	})
}

// beginResponse notes the status of the final response.
func (all recordings) beginResponse(status int) {
	all.update(func(r *recording) {
		if !r.isPending() {
			return
		}
		catch := r.tap.Catch
		r.outcome.Status, r.firstByte = status, time.Since(r.start)
		// A gRPC status follows the body, so the head cannot rule a call out.
		r.skipsBody = !r.outcome.GRPC && !catch.Condition.MatchStatus(r.outcome)
		r.timer.Reset(max(catch.Condition.SlowerThan()-r.firstByte, 0) + catch.gracePeriod())
	})
}

// noteCallerLeft says that the caller has stopped waiting, or at least stopped sending.
func (all recordings) noteCallerLeft() { all.update(func(r *recording) { r.callerLeft = true }) }

// endResponse ends the response, which need not have begun. Only the first call counts.
func (all recordings) endResponse(complete bool) {
	all.update(func(r *recording) {
		switch {
		case !r.isPending():
			return
		case complete:
			r.outcome.Ending = carrierv1.Caught_ENDING_COMPLETE
		case r.callerLeft:
			r.outcome.Ending = carrierv1.Caught_ENDING_ABANDONED
		default:
			r.outcome.Ending = carrierv1.Caught_ENDING_DROPPED
		}
		r.outcome.Duration = time.Since(r.start)
	})
}

// discard ends the recordings of a request that never reached its destination.
func (all recordings) discard() { all.update(func(r *recording) { r.decideLocked(false) }) }

// checkUnfinished sends an exchange that matches although it has not ended.
func (r *recording) checkUnfinished() {
	defer panics.Recover(r.abandon)
	// The search must not hold the lock, which the traffic needs. Parts only grow.
	r.mu.Lock()
	parts := r.parts
	r.mu.Unlock()
	hasText, _ := httpbody.Search(r.tap.Catch.Condition.Text(), parts[responseHead], parts[responseBody], parts[responseTrailer])
	recordings{r}.update(func(r *recording) {
		catch, outcome := r.tap.Catch, r.outcome
		if r.isPending() {
			outcome.Duration = time.Since(r.start)
			if r.callerLeft {
				outcome.Ending = carrierv1.Caught_ENDING_ABANDONED
			}
		}
		// A pipelined request may still be waiting for its turn.
		if r.sizes[requestHead] > 0 && hasText && catch.Condition.Match(outcome) {
			r.outcome = outcome
			r.decideLocked(true)
			return
		}
		// Free the bytes, but go on, so that a late match is still reported as dropped.
		if time.Since(r.start) > catch.Condition.SlowerThan()+maxUndecided {
			r.loseLocked()
		}
		r.timer.Reset(catch.gracePeriod())
	})
}

// decideLocked ends the recording, and if its outcome has matched, searches and delivers it in the background.
func (r *recording) decideLocked(matched bool) {
	r.timer.Stop()
	r.timer = nil
	tap := r.tap
	defer r.workers.Done()
	if !matched {
		r.loseLocked()
		return
	}
	if tap.copies.Add(1) > MaxTapCopies {
		tap.copies.Add(-1)
		r.loseLocked()
		if tap.Catch.hasText(nil) {
			tap.OnDrop()
		}
		return
	}
	caught, held := r.describeLocked(), r.held
	r.held, r.parts = 0, [numParts][]byte{}
	r.workers.Go(func() {
		defer tap.copies.Add(-1)
		defer tap.release(held)
		defer panics.Recover(func(error) { tap.OnDrop() })
		if tap.Catch.hasText(caught) {
			r.deliver(caught)
		}
	})
}

// describeLocked returns nil if the parts are lost.
func (r *recording) describeLocked() *Caught {
	if r.lost {
		return nil
	}
	header := &carrierv1.Caught{
		Http2:           r.http2,
		Ending:          r.outcome.Ending,
		RequestComplete: !r.uploading && r.requestErr == nil,
		Start:           r.start.UnixNano(),
		Age:             int64(time.Since(r.start)),
		Sent:            int64(r.sent),
		FirstByte:       int64(r.firstByte),
		Total:           int64(r.outcome.Duration),
	}
	parts := r.parts
	for i, data := range parts {
		header.Parts = append(header.Parts, &carrierv1.CaughtPart{Size: r.sizes[i], Kept: int64(len(data))})
	}
	return &Caught{header, parts[:]}
}
