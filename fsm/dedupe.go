package fsm

import (
	"bytes"
	"math"
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxStoredResults bounds a writer's unacknowledged results. Servers keep fewer
	// requests than this in flight.
	maxStoredResults = 1024
	// writerTTL is how long an idle writer is retained, in nanoseconds of steady
	// time.
	writerTTL = 24 * 60 * 60 * 1e9
	// idleDropsPerCommand bounds the cleanup work done by one command.
	idleDropsPerCommand = 8
	// Size limits of a request ID, in bytes.
	maxWriterName    = 512
	maxPayloadDigest = 64
	// hashSize is the length of the truncated payload hash.
	hashSize = 16
)

// A writer is one sequence of numbered commands, from a client process or a server.
type writer struct {
	identity, name string // identity is empty for servers
	lowest         uint64
	usedAt         int64
	modifyRevision uint64

	// Derived from the stored results and not encoded.
	results, bytes int
}

func (w *writer) key() string { return keyPart(w.identity) + w.name }

func (w *writer) isServer() bool {
	return w.identity == "" && strings.HasPrefix(w.name, serverWriters)
}

// retiredLowest is the lowest number of a retired writer. It exceeds every number
// that the process used.
const retiredLowest = math.MaxUint64

// retired reports whether w belongs to a server process that was replaced or
// removed. For other writers, retiredLowest is an ordinary number.
func (w *writer) retired() bool { return w.lowest == retiredLowest && w.isServer() }

var writerKind = &kind[*writer]{
	id:  TableDedupe,
	tag: byte(TableDedupe),
	key: (*writer).key,
	encode: func(e *encoder, w *writer) {
		e.str(w.identity)
		e.str(w.name)
		e.uvarint(w.lowest)
		e.uvarint(uint64(w.usedAt))
		e.uvarint(w.modifyRevision)
	},
	stamp:     func(w *writer, _, modify uint64) { w.modifyRevision = modify },
	revisions: func(w *writer) (create, modify uint64) { return w.modifyRevision, w.modifyRevision },
	index: []func(*writer, func(string)){
		writersByUse: func(w *writer, emit func(string)) { emit(bigEndian(uint64(w.usedAt))) },
	},
	silent: true,
}

// A storedResult is the result of one numbered command. Each has its own row so
// that adding a result does not rehash the other results.
type storedResult struct {
	writer string // key of the writer
	number uint64
	hash   []byte
	result *commandv1.Result
}

func resultKey(writer string, number uint64) string { return keyPart(writer) + bigEndian(number) }

var resultKind = &kind[*storedResult]{
	id:  TableDedupe,
	tag: byte(TableDedupe) | 0x80,
	key: func(a *storedResult) string { return resultKey(a.writer, a.number) },
	encode: func(e *encoder, a *storedResult) {
		e.uvarint(a.number)
		e.bytes(a.hash)
		e.message(a.result.ProtoReflect())
	},
	stamp: func(*storedResult, uint64, uint64) {},
	revisions: func(a *storedResult) (create, modify uint64) {
		return a.result.GetRevision(), a.result.GetRevision()
	},
	silent: true,
}

// resultsOf yields a writer's stored results in request order.
func (r *Root) resultsOf(key string, yield func(*storedResult) bool) {
	r.results.ascend(keyPart(key), func(result *storedResult) bool {
		return result.writer == key && yield(result)
	})
}

// A slot identifies where a numbered command's result will be stored.
type slot struct {
	// writer is the updated row, which is not in the table yet.
	writer *writer
	number uint64
	hash   []byte
}

// serverWriters is the name prefix reserved for servers. A server numbers the
// requests of all its callers in one sequence, so its key has no identity.
const serverWriters = "server/"

// admitRequest looks up a numbered command. It returns a result if the command is a
// retry or must be rejected, and otherwise a slot. For an unnumbered command it
// returns neither.
func (t *tx) admitRequest(req *commandv1.RequestId) (*slot, *commandv1.Result) {
	if req == nil {
		return nil, nil
	}
	if res := checkRequest(req); res != nil {
		return nil, res
	}
	t.dropIdleWriters()
	w := &writer{identity: t.cmd.GetIdentity(), name: req.GetWriter(), usedAt: t.steadyNow()}
	if strings.HasPrefix(w.name, serverWriters) {
		w.identity = ""
	}
	key := w.key()
	if known, ok := t.work.writers.get(key); ok {
		w.lowest, w.results, w.bytes = known.lowest, known.results, known.bytes
	}
	s := &slot{writer: w, number: req.GetNumber(), hash: t.payloadHash(req.GetPayloadDigest())}
	if w.retired() {
		return nil, withHint(reject(commandv1.Code_CODE_ABORTED, ReasonRequestForgotten,
			"outcome of request %d is unknown: %s was replaced or removed",
			s.number, w.name),
			"check the current state before you send it as a new request")
	}
	if s.number < w.lowest {
		// The command may have been applied already, so it must not run again.
		return nil, withHint(reject(commandv1.Code_CODE_ABORTED, ReasonRequestForgotten,
			"outcome of request %d of %s is unknown: results below %d were discarded",
			s.number, w.name, w.lowest),
			"check the current state before you send it as a new request")
	}
	stored, ok := t.work.results.get(resultKey(key, s.number))
	if ok && !bytes.Equal(stored.hash, s.hash) {
		return nil, reject(commandv1.Code_CODE_ABORTED, ReasonRequestReused,
			"request %d of %s was already used with a different payload", s.number, w.name)
	}
	t.releaseResults(w, req.GetLowest())
	switch {
	case ok:
		// A retry gets the stored result, even if the writer is at its limit.
		t.refreshWriter(s)
		res := t.expandRow(edit(stored.result))
		res.Repeated = true
		return nil, res
	case w.results >= maxStoredResults || w.bytes >= t.maxBytesOf(w):
		t.refreshWriter(s)
		return nil, withHint(reject(commandv1.Code_CODE_RESOURCE_EXHAUSTED, ReasonDedupeFull,
			"%s has %d unacknowledged results totaling %d bytes", w.name, w.results, w.bytes),
			"acknowledge results by raising the lowest outstanding request number")
	}
	return s, nil
}

func checkRequest(req *commandv1.RequestId) *commandv1.Result {
	switch {
	case req.GetWriter() == "":
		return invalid("request writer must not be empty")
	case len(req.GetWriter()) > maxWriterName:
		return invalid("request writer must not be longer than %d bytes", maxWriterName)
	case len(req.GetPayloadDigest()) > maxPayloadDigest:
		return invalid("request payload digest must not be longer than %d bytes", maxPayloadDigest)
	case req.GetNumber() == 0:
		return invalid("request numbers start at 1")
	case req.GetLowest() > req.GetNumber():
		return invalid("request %d is below the lowest outstanding request, %d",
			req.GetNumber(), req.GetLowest())
	}
	return nil
}

// payloadHash is keyed so that the table alone cannot be used to test guesses of a
// payload.
func (t *tx) payloadHash(digest []byte) []byte {
	mac := t.enc.hmac(t.work.meta.GetDedupeKey())
	mac.Write(digest)
	mac.Write([]byte{0})
	mac.Write([]byte(t.cmd.GetIdentity()))
	return mac.Sum(nil)[:hashSize]
}

// releaseResults deletes the results below lowest. It modifies w, which must not be
// in the table yet.
func (t *tx) releaseResults(w *writer, lowest uint64) {
	if lowest <= w.lowest {
		return
	}
	w.lowest = lowest
	key := w.key()
	var released []uint64
	t.work.resultsOf(key, func(a *storedResult) bool {
		if a.number >= lowest {
			return false
		}
		released = append(released, a.number)
		return true
	})
	for _, number := range released {
		w.bytes -= t.dropResult(key, number)
		w.results--
	}
}

// refreshWriter updates an existing writer without storing a result.
func (t *tx) refreshWriter(s *slot) {
	if _, ok := t.work.writers.get(s.writer.key()); ok {
		put(t, &t.work.writers, s.writer)
	}
}

// storeResult saves a command's result for retries.
func (t *tx) storeResult(s *slot, res *commandv1.Result) {
	w := s.writer
	key := w.key()
	known, ok := t.work.writers.get(key)
	if ok && known.retired() {
		return // the command retired its own writer
	}
	if !ok {
		// The writer is new, or the command deleted it.
		w.results, w.bytes = 0, 0
	}
	result := &storedResult{writer: key, number: s.number, hash: s.hash, result: t.resultToStore(w, res)}
	kept, _ := t.work.results.set(t.enc, &t.work.sum, resultKey(key, s.number), result)
	w.results++
	w.bytes += kept.size
	t.work.dedupeBytes += kept.size
	put(t, &t.work.writers, w)
	t.evictWriters(w)
}

func (t *tx) dropResult(writer string, number uint64) (size int) {
	size = drop(t, &t.work.results, resultKey(writer, number))
	t.work.dedupeBytes -= size
	return size
}

// deleteWriter deletes a writer and its results.
func (t *tx) deleteWriter(key string) {
	var numbers []uint64
	t.work.resultsOf(key, func(a *storedResult) bool {
		numbers = append(numbers, a.number)
		return true
	})
	for _, number := range numbers {
		t.dropResult(key, number)
	}
	drop(t, &t.work.writers, key)
}
