package capture

import "time"

// A Recorder adds the exchanges of one connection to a [Store]. Its methods copy their
// arguments and ignore exchanges that were evicted.
type Recorder struct {
	store  *Store
	origin Origin
}

// NewRecorder returns a Recorder for a connection.
func (s *Store) NewRecorder(o Origin) *Recorder {
	return &Recorder{s, s.completeOrigin(o)}
}

// completeOrigin returns o with what holds for all exchanges of s.
func (s *Store) completeOrigin(o Origin) Origin {
	o.Cluster = s.Cluster
	if o.ReplayOf == "" {
		o.Masking = s.Masking
	}
	return o
}

var newline = []byte("\n")

// BeginRequest starts an exchange and returns its ID. line is the request line without its
// terminator, or nil for HTTP/2.
func (r *Recorder) BeginRequest(start time.Time, line []byte) uint64 {
	s := r.store
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.begin(&r.origin, line == nil, start)
	s.write(e, &e.request, head, line)
	s.write(e, &e.request, head, newline)
	return s.total
}

// BeginResponse starts the final response. line is the status line, or nil for HTTP/2.
func (r *Recorder) BeginResponse(id uint64, line []byte) {
	s := r.store
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.find(id); e != nil {
		e.timing.FirstByte = time.Since(e.timing.Start)
		s.write(e, &e.response, head, line)
		s.write(e, &e.response, head, newline)
	}
}

// WriteHeader appends to the "name: value" lines of the request or the response.
func (r *Recorder) WriteHeader(id uint64, response bool, p []byte) { r.write(id, response, head, p) }

// WriteBody appends to a body, without chunk or frame headers.
func (r *Recorder) WriteBody(id uint64, response bool, p []byte) { r.write(id, response, body, p) }

// WriteTrailer appends to the "name: value" lines that follow a body.
func (r *Recorder) WriteTrailer(id uint64, response bool, p []byte) {
	r.write(id, response, trailer, p)
}

func (r *Recorder) write(id uint64, response bool, p part, data []byte) {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	if e := r.store.find(id); e != nil {
		r.store.write(e, e.message(response), p, data)
	}
}

// EndRequest marks the request as complete, which may happen after [Recorder.End].
func (r *Recorder) EndRequest(id uint64) {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	if e := r.store.find(id); e != nil {
		e.request.complete = true
		r.store.markChanged(e)
		if e.request.seen[body] > 0 {
			e.timing.Sent = time.Since(e.timing.Start)
		}
	}
}

// End ends an exchange. complete says whether the response reached its end.
func (r *Recorder) End(id uint64, total time.Duration, complete bool) {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	if e := r.store.find(id); e != nil {
		e.done, e.response.complete, e.timing.Total = true, complete, total
		r.store.markChanged(e)
	}
}

// Skip calls [Store.Skip].
func (r *Recorder) Skip(reason string) { r.store.Skip(reason) }
