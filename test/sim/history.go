//go:build linux

package sim

import (
	"bytes"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// history is the reference against which every server is checked. It records each
// entry when it is committed and each revision when it is first applied.
type history struct {
	w             *world
	entries       []entry
	revisions     []revision
	executed      map[string]uint64
	configs       map[string]configState
	sessions      map[string]*sessionTimes
	earlyExpiries map[expiryKey]string
}

// revision records the effect of one command.
type revision struct {
	at     time.Duration
	writer string
	result outcome
	events []change
	// digest is the state digest. It is known only for the last command of an entry.
	digest [32]byte
	known  bool
}

// outcome is the part of a result that must match across servers.
type outcome struct {
	code     commandv1.Code
	reason   string
	repeated bool
	revision uint64
}

// change is the part of an event that must match across servers and watches.
type change struct {
	table  fsm.Table
	key    string
	op     fsm.Op
	modify uint64
}

func changeOf(e fsm.Event) change {
	h := change{table: e.Table, key: e.Key, op: e.Op}
	if row, ok := e.New.(interface{ GetModifyRevision() uint64 }); ok {
		h.modify = row.GetModifyRevision()
	}
	return h
}

func (h *history) init(w *world) {
	*h = history{
		w: w, executed: make(map[string]uint64), configs: make(map[string]configState),
		sessions: make(map[string]*sessionTimes), earlyExpiries: make(map[expiryKey]string),
	}
}

// commit records that a leader committed e at index i.
func (h *history) commit(i uint64, e entry) {
	if i <= uint64(len(h.entries)) {
		if prev := h.entries[i-1]; prev.term != e.term || !bytes.Equal(prev.data, e.data) {
			h.w.failf("entry %d was committed twice, in term %d and in term %d", i, prev.term, e.term)
		}
		return
	}
	h.entries = append(h.entries, e)
	h.w.tracef("entry %d of term %d is committed", i, e.term)
}

// requestKey returns the deduplication key of cmd, or "" if it has no request ID.
func requestKey(cmd *commandv1.Command) string {
	r := cmd.GetRequestId()
	if r == nil {
		return ""
	}
	id := cmd.GetIdentity()
	if strings.HasPrefix(r.GetWriter(), "server/") {
		id = ""
	}
	b := make([]byte, 0, 64)
	b = append(append(b, id...), ' ')
	b = append(append(b, r.GetWriter()...), '#')
	for n, first := r.GetNumber(), len(b); n > 0 || len(b) == first; n /= 10 {
		b = slices.Insert(b, first, byte('0'+n%10))
	}
	return string(b)
}

// checkApplied records that s applied entry i and compares the effects with those
// on other servers.
func (h *history) checkApplied(
	s *server, i, term uint64, cmds []*commandv1.Command, results []*commandv1.Result,
	before *fsm.Root, batch fsm.Batch,
) {
	w := h.w
	root := s.machine.Root()
	if i > uint64(len(h.entries)) || h.entries[i-1].term != term {
		w.failf("%s applied entry %d of term %d, which was not committed", s.name, i, term)
		return
	}
	if batch.Resync {
		w.failf("%s: audit cursor lost events", s.name)
		return
	}
	events := batch.Events
	for k, cmd := range cmds {
		n := before.Revision() + uint64(k) + 1
		r := results[k]
		cur := revision{
			at: w.now, writer: requestKey(cmd),
			result: outcome{r.GetCode(), r.GetReason(), r.GetRepeated(), r.GetRevision()},
		}
		first := events
		for len(events) > 0 && events[0].Revision == n {
			cur.events = append(cur.events, changeOf(events[0]))
			events = events[1:]
		}
		switch {
		case n > uint64(len(h.revisions)+1):
			w.failf("%s skipped to revision %d; latest is %d", s.name, n, len(h.revisions))
			return
		case n == uint64(len(h.revisions)+1):
			h.revisions = append(h.revisions, cur)
			h.checkNewCommand(term, n, cmd, r, first[:len(cur.events)], before, root)
		default:
			prev := &h.revisions[n-1]
			if prev.writer != cur.writer || prev.result != cur.result || !slices.Equal(prev.events, cur.events) {
				w.failf("revision %d of %s differs: %v, on another server %v", n, s.name, cur, *prev)
				return
			}
		}
	}
	if len(events) > 0 {
		w.failf("%s: event of revision %d in entry %d, which ends at %d", s.name, events[0].Revision, i, root.Revision())
	}
	h.checkDigest(s, root)
}

// checkDigest compares the state of s with the history at an entry boundary.
func (h *history) checkDigest(s *server, root *fsm.Root) {
	n := root.Revision()
	if n == 0 || n > uint64(len(h.revisions)) {
		if n > 0 {
			h.w.failf("%s is at revision %d; latest is %d", s.name, n, len(h.revisions))
		}
		return
	}
	r := &h.revisions[n-1]
	d := root.Digest()
	if r.known && r.digest != d {
		h.w.failf("state digest of %s at revision %d differs from another server's", s.name, n)
	}
	r.digest, r.known = d, true
}

// checkRestored verifies the state that s restored from a snapshot.
func (h *history) checkRestored(s *server) { h.checkDigest(s, s.machine.Root()) }

// checkNewCommand checks a command the first time any server applies it.
func (h *history) checkNewCommand(
	term, n uint64, cmd *commandv1.Command, r *commandv1.Result, events []fsm.Event, _, root *fsm.Root,
) {
	w := h.w
	w.counts.Commands++
	w.tracef("revision %d changes %d rows %s", n, len(events), r.GetReason())
	if r.GetRepeated() {
		w.counts.Repeated++
	}
	if want := cmd.GetExpectedTerm(); want != 0 && want != term {
		w.counts.Fenced++
		if len(events) > 0 {
			w.failf("a %s of term %d took effect in term %d", fsm.OperationName(cmd), want, term)
		}
	}
	ran := h.recordExecution(n, cmd, r)
	if r.GetRepeated() && len(events) > 0 {
		w.failf("duplicate of %s took effect", requestKey(cmd))
	}
	if ran {
		h.checkPutConfig(cmd, r, n)
	}
	for _, e := range events {
		switch e.Table {
		case fsm.TableSessions:
			h.sessionChanged(cmd, e)
		case fsm.TableIntercepts:
			h.interceptChanged(cmd, e, root)
		case fsm.TableRollouts:
			h.rolloutChanged(e)
		case fsm.TableInstances:
			h.instanceChanged(e)
		}
	}
}

// rejectReasons are the reasons for which a command is rejected before execution.
var rejectReasons = []string{
	fsm.ReasonStaleTerm, fsm.ReasonRequestForgotten, fsm.ReasonRequestReused, fsm.ReasonDedupeFull, fsm.ReasonIdentityDenied,
}

// recordExecution reports whether cmd was executed, successfully or not. A second
// execution is a violation.
func (h *history) recordExecution(n uint64, cmd *commandv1.Command, r *commandv1.Result) bool {
	if r.GetRepeated() || slices.Contains(rejectReasons, r.GetReason()) {
		return false
	}
	if key := requestKey(cmd); key != "" {
		if prev, ok := h.executed[key]; ok {
			h.w.failf("%s, a %s, was applied as revision %d and again as %d", key, fsm.OperationName(cmd), prev, n)
		}
		h.executed[key] = n
	}
	return true
}

// checkAck verifies that a result returned to a caller matches the history.
func (h *history) checkAck(cmd *commandv1.Command, r *commandv1.Result) {
	n := r.GetRevision()
	if slices.Contains(rejectReasons, r.GetReason()) {
		return
	}
	h.w.counts.Acked++
	key := requestKey(cmd)
	if n == 0 || n > uint64(len(h.revisions)) {
		h.w.failf("%s was acknowledged with revision %d; latest is %d", key, n, len(h.revisions))
		return
	}
	if actual := h.revisions[n-1].writer; actual != key {
		h.w.failf("lost write: %s was acknowledged with revision %d, which belongs to %s", key, n, actual)
	}
}

// configState is a model of compare-and-set.
type configState struct {
	value  string
	modify uint64
}

// checkPutConfig compares the result of a configuration write with the model.
func (h *history) checkPutConfig(cmd *commandv1.Command, r *commandv1.Result, n uint64) {
	op := cmd.GetPutConfig()
	if op == nil {
		return
	}
	prev := h.configs[op.GetKey()]
	matches := op.IfModifyRevision == nil || op.GetIfModifyRevision() == prev.modify
	if matches != (r.GetCode() == commandv1.Code_CODE_OK) {
		h.w.failf("put %s at revision %d with precondition %d and current revision %d: unexpected result %v %s",
			op.GetKey(), n, op.GetIfModifyRevision(), prev.modify, r.GetCode(), r.GetReason())
	}
	if matches {
		h.configs[op.GetKey()] = configState{string(op.GetValue()), n}
	} else {
		h.w.counts.Conflicts++
	}
}

// checkConfigs compares the configuration on s with the model.
func (h *history) checkConfigs(s *server) {
	n := 0
	for row := range s.machine.Root().Configs {
		n++
		if want := h.configs[row.GetKey()]; want.value != string(row.GetValue()) || want.modify != row.GetModifyRevision() {
			h.w.failf("%s has %s at %d, want revision %d", s.name, row.GetKey(), row.GetModifyRevision(), want.modify)
		}
	}
	if n != len(h.configs) {
		h.w.failf("%s has %d configuration entries, want %d", s.name, n, len(h.configs))
	}
}

// injectBug modifies e to simulate the configured bug.
func (w *world) injectBug(e *commandv1.Entry) {
	for _, cmd := range e.GetCommands() {
		switch w.Inject {
		case NoDedupe:
			cmd.RequestId = nil
		case NoFence:
			cmd.ExpectedTerm = 0
		case LoseCounts:
			if op := cmd.GetReportCounts(); op != nil {
				op.Counts = nil
			}
		}
	}
}

// applyToShadow applies e to the shadow state machine, omitting intercept commands
// to hide them from the projector.
func (s *server) applyToShadow(i uint64, e entry) {
	if s.shadow == nil {
		return
	}
	filtered := new(commandv1.Entry)
	if err := proto.Unmarshal(e.data, filtered); err != nil {
		s.w.failf("%s: decode entry %d: %v", s.name, i, err)
		return
	}
	for _, cmd := range filtered.GetCommands() {
		isIntercept := cmd.GetCreateIntercept() != nil || cmd.GetReviewIntercept() != nil || cmd.GetSetIntercept() != nil
		if isIntercept {
			cmd.Op, cmd.RequestId = nil, nil
		}
	}
	if _, err := s.shadow.Apply(fsm.Position{Index: i, Term: e.term}, filtered); err != nil {
		s.w.failf("%s: apply entry %d to the shadow: %v", s.name, i, err)
	}
}

// ackEarly acknowledges b before it is replicated.
func (s *server) ackEarly(b *replica.Batch) {
	n := s.machine.Root().Revision()
	for i := s.applied + 1; i < s.log.last(); i++ {
		n += uint64(s.log.at(i).commands)
	}
	results := make([]*commandv1.Result, b.Commands)
	for i := range results {
		results[i] = &commandv1.Result{Revision: n + uint64(i) + 1}
	}
	s.finish(b, results, nil)
}
