//go:build linux

package chaos

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	"trivet/dev/launch"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/chaos/check"
	"trivet/test/chaos/load"
)

const (
	// perKeyTimeout bounds the linearizability search for one key.
	perKeyTimeout = 20 * time.Second
	// maxUncheckedFraction is the fraction of keys whose search may time out.
	maxUncheckedFraction = 0.02
	// minWriteRate is the required average of acknowledged writes per second. It is
	// far below the rate of an idle machine.
	minWriteRate = 5
)

// checkHistory runs the checkers. If the cluster did not recover, they judge the history
// without the final states of the servers.
func (r *run) checkHistory(ctx context.Context) (err error) {
	h := r.load.Stop()
	for _, o := range h.Ops {
		if (o.Kind == check.Put || o.Kind == check.CAS) && !strings.HasPrefix(o.Key, load.InterceptPrefix) {
			s := sample{start: r.midnight.Add(time.Duration(o.Call)), took: time.Duration(min(o.Return, r.now()) - o.Call)}
			s.missed = o.Result == check.Unknown || o.Result == check.Failed
			r.result.writes = append(r.result.writes, s)
		}
	}
	r.result.terms = r.readTerms()
	var states []check.State
	if r.result.Passed() {
		// Their departure is the last change of the state.
		err = errors.Join(r.stopUser(r.users[0]), r.stopNode(r.nodes[0]))
		var readErr error
		states, readErr = r.readFinalStates(ctx, &h)
		err = errors.Join(err, readErr, launch.StopAll(r.servers))
	}
	addSessionDeletions(&h)
	r.result.runCheckers(&h, states)
	if err != nil || !r.result.Passed() {
		err = errors.Join(err, r.saveJSON("history.json", h))
	}
	return err
}

func (r *Result) runCheckers(h *load.History, states []check.State) {
	add := func(checker string, checked int, violations []check.Violation) {
		r.Counts[checker] = checked
		for _, v := range violations {
			r.violate(Check(v.Checker), "%s", v.Message)
		}
	}
	changes := 0
	for _, s := range h.Streams {
		for _, b := range s.Batches {
			changes += len(b.Changes)
		}
	}
	writes := h.Counts["put"].OK + h.Counts["cas"].OK
	linear := check.Linearizable(h.Ops, perKeyTimeout)
	add("linearizable", linear.Ops, linear.Violations)
	add("revisions", len(h.Ops), check.Revisions(h.Ops))
	add("one winner", h.Counts["cas"].OK, check.SingleWinner(h.Ops))
	add("exactly once", len(h.Repeats), check.ExactlyOnce(h.Repeats))
	lost, stale := check.Freshness(h.Ops, h.Streams)
	add(check.NoLostWrite, writes, append(lost, check.Durability(h.Ops, states)...))
	add(check.NoStaleRead, h.Counts["get"].OK, stale)
	add("watch", changes, check.Streams(h.Streams, "config", h.Ops))
	add("snapshots", len(h.Sets), check.Sets(h.Sets))
	add("expiry", len(h.Sessions), check.Expiry(h.Sessions))
	add("digests", len(states), check.Digests(states))

	r.illegalHistory = linear.View
	r.Operations, r.Counts["keys not checked for linearizability"] = h.Counts, len(linear.Unchecked)
	for _, message := range h.Unexpected {
		r.violate(CheckErrors, "%s", message)
	}
	if n := len(linear.Unchecked); float64(n) > maxUncheckedFraction*float64(linear.Keys) {
		r.violate(CheckCoverage, "the linearizability search timed out for %d of %d keys", n, linear.Keys)
	}
	if want := int(minWriteRate * r.Elapsed.Seconds()); writes < want {
		r.violate(CheckCoverage, "%d writes acknowledged in %s, want at least %d", writes, r.Elapsed.Round(time.Second), want)
	}
}

// readFinalStates waits for the servers to converge and adds their states to the history.
func (r *run) readFinalStates(ctx context.Context, h *load.History) (states []check.State, err error) {
	converged := func(ctx context.Context) (err error) {
		states, err = r.readDigests(ctx)
		return err
	}
	if err := r.within(healTimeout, CheckRecovery, converged)(ctx); err != nil {
		return nil, err
	}
	for i, s := range r.servers {
		ids := make(map[string]bool)
		if err := r.dumpState(ctx, s, states[i].Rows, ids); err != nil {
			return nil, err
		}
		r.addFinalReads(h, states[i], ids)
	}
	return states, nil
}

// readDigests fails unless all servers are at the same revision.
func (r *run) readDigests(ctx context.Context) (states []check.State, err error) {
	ctx, cancel := context.WithTimeout(ctx, numServers*rpcTimeout)
	defer cancel()
	for i, s := range r.servers {
		d, err := r.control(s).Digest(ctx, &operatorv1.DigestRequest{})
		if err != nil {
			return nil, fmt.Errorf("get state digest of %s: %w", s.Name, err)
		}
		states = append(states, check.State{
			Server: i, Revision: d.GetRevision(), Schema: d.GetSchema(), Digest: hex.EncodeToString(d.GetDigest()),
			Rows: map[string]check.Row{},
		})
		if d.GetRevision() != states[0].Revision {
			return nil, fmt.Errorf("servers are at revisions %d and %d", states[0].Revision, d.GetRevision())
		}
	}
	return states, nil
}

// dumpState reads the full state of s from the first batch of a watch.
func (r *run) dumpState(ctx context.Context, s *server, rows map[string]check.Row, ids map[string]bool) error {
	ctx, cancel := context.WithTimeout(ctx, 10*rpcTimeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, engine.MetaConsistency, "stale")
	stream, err := r.control(s).Watch(ctx, &operatorv1.WatchRequest{})
	for err == nil {
		var resp *operatorv1.WatchResponse
		if resp, err = stream.Recv(); err != nil {
			break
		}
		for _, x := range resp.GetChanges() {
			switch x.GetTable() {
			case "config":
				rows[x.GetKey()] = check.Row{Value: string(x.GetConfig().GetValue()), Rev: x.GetConfig().GetModifyRevision()}
			case "intercepts", "sessions":
				ids[x.GetTable()+"/"+x.GetKey()] = true
			}
		}
		if resp.GetRevision() != 0 {
			return nil
		}
	}
	return fmt.Errorf("read the state of %s: %w", s.Name, err)
}

// addFinalReads appends a server's final state to the history as one read per key.
func (r *run) addFinalReads(h *load.History, s check.State, ids map[string]bool) {
	at := r.now()
	read := func(key, value string, rev uint64) {
		h.Ops = append(h.Ops, check.Op{
			Server: s.Server, Kind: check.Get, Key: key, Value: value, Rev: rev, State: s.Revision,
			Call: at, Return: at, Result: check.OK,
		})
	}
	seen := make(map[string]bool)
	for _, o := range slices.Clone(h.Ops) {
		if seen[o.Key] {
			continue
		}
		seen[o.Key] = true
		id, isIntercept := strings.CutPrefix(o.Key, load.InterceptPrefix)
		row := s.Rows[o.Key]
		switch {
		case !isIntercept:
			read(o.Key, row.Value, row.Rev)
		case ids["intercepts/"+id]:
			read(o.Key, id[strings.LastIndexByte(id, ':')+1:], 0) // an ID is session:name
		default:
			read(o.Key, "", 0)
		}
	}
	for key := range s.Rows {
		if !seen[key] {
			delete(s.Rows, key) // not written by the load
		}
	}
}

// addSessionDeletions copies the session deletions seen by watches into the session
// histories.
func addSessionDeletions(h *load.History) {
	gone := make(map[string][]int64)
	for _, s := range h.Streams {
		for _, b := range s.Batches {
			for _, x := range b.Changes {
				if x.Table == "sessions" && x.Op == "delete" {
					gone[x.Key] = append(gone[x.Key], b.At)
				}
			}
		}
	}
	for i := range h.Sessions {
		h.Sessions[i].Gone = append(h.Sessions[i].Gone, gone[h.Sessions[i].ID]...)
	}
}
