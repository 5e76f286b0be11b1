package rows

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/feature"
	"trivet/internal/rows/rowproto"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
	"trivet/rowset/requestcount"
)

// maxNamedFailures limits the nodes that an error message names.
const maxNamedFailures = 5

const slowHint = "the node may be short of CPU; raise --timeout to wait longer"

// A Snapshot is the set of rows that each node had stored when the snapshot was taken.
// Its scans never see later rows. It does not delay retention; rows that are evicted
// meanwhile are reported as gaps. A Snapshot is safe for concurrent use.
type Snapshot struct {
	reader     *Reader
	scope      Scope
	conditions []Condition       // select the nodes of an observer
	previous   map[tableID]table // each table as of the last Advance; scans begin at its end
	nodes      []*node
	removed    []*operatorv1.RemovedNode
	tables     []map[string]table          // by node index and module; nil for a node that has not answered
	modules    map[string]*modulev1.Module // nil if unknown
	log        warningLog

	mu       sync.Mutex
	failures map[*node]error // guarded by mu
}

// A table describes one node's rows of a module.
type table struct {
	*rowv1.Table
	columns Columns
	// clockOffset is how far the node's clock was ahead of the local one.
	clockOffset time.Duration
	// end is the time on the node's clock up to which its rows are complete.
	end time.Time
}

type tableID struct{ node, module string }

// Snapshot asks the nodes for their tables. A node that fails affects only the scans
// that need it. The caller must close the snapshot.
func (r *Reader) Snapshot(ctx context.Context, scope Scope) (*Snapshot, error) {
	return r.snapshot(ctx, scope, scope.Conditions)
}

// snapshot is Snapshot for scans whose rows all satisfy conditions.
func (r *Reader) snapshot(ctx context.Context, scope Scope, conditions []Condition) (*Snapshot, error) {
	s := &Snapshot{reader: r, scope: scope, conditions: conditions, previous: make(map[tableID]table)}
	if err := s.describeNodes(ctx); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// Advance replaces the snapshot's rows with the rows that the nodes have stored since, over
// the same connections. A node that was unreachable catches up. If a scan has failed or
// a node has lost its store, the snapshot holds all rows again and continued is false.
//
// No stream may be open, and no other call in progress. After an error, the snapshot can
// only be closed.
func (s *Snapshot) Advance(ctx context.Context) (continued bool, err error) {
	continued = true
	for _, n := range s.nodes {
		described := s.tables[n.index] != nil
		if described && s.failures[n] != nil {
			continued = false // some of its rows may have been delivered
		}
	}
	for id, t := range s.readableTables() {
		s.previous[id] = t
	}
	if err := s.describeNodes(ctx); err != nil {
		return false, err
	}
	for id, t := range s.readableTables() {
		// Row IDs only grow, unless the node has lost its store.
		continued = continued && t.GetEndRow() >= s.previous[id].GetEndRow()
	}
	if !continued {
		clear(s.previous)
	}
	return continued, nil
}

func (s *Snapshot) readableTables() iter.Seq2[tableID, table] {
	return func(yield func(tableID, table) bool) {
		for _, n := range s.nodes {
			for module, t := range s.tables[n.index] {
				if t.GetError() == "" && !yield(tableID{n.name, module}, t) {
					return
				}
			}
		}
	}
}

// describeNodes connects to the current nodes and replaces their stored descriptions.
func (s *Snapshot) describeNodes(ctx context.Context) error {
	listed, removed, err := s.reader.listNodesAndRemoved(ctx, s.conditions)
	if err != nil {
		return err
	}
	s.removed = removed
	s.modules, err = s.reader.listModules(ctx)
	if err != nil {
		return err
	}
	if err := s.connect(ctx, listed); err != nil {
		return err
	}
	s.tables, s.failures, s.log = make([]map[string]table, len(s.nodes)), make(map[*node]error), warningLog{}
	forEach(s.nodes, maxCalls, func(n *node) {
		var err error
		s.tables[n.index], err = n.describe(ctx)
		if err != nil {
			s.markFailed(n, n.explain(err))
		}
	})
	if len(s.failures) == len(s.nodes) {
		var failures []Failure
		for _, n := range s.nodes {
			failures = append(failures, Failure{n.name, s.failures[n]})
		}
		return cmp.Or(context.Cause(ctx), noAnswer(failures))
	}
	return nil
}

// connect makes s.nodes match listed. It keeps the connections that it has.
func (s *Snapshot) connect(ctx context.Context, listed []*operatorv1.Node) error {
	open := make(map[string]*node)
	for _, n := range s.nodes {
		open[n.name] = n
	}
	isOpen := func(n *operatorv1.Node) bool { return open[n.GetName()] != nil }
	added, err := s.reader.dial(ctx, slices.DeleteFunc(slices.Clone(listed), isOpen))
	if err != nil {
		return err
	}
	for _, n := range added {
		open[n.name] = n
	}
	s.nodes = nil
	for i, l := range listed {
		n := open[l.GetName()]
		delete(open, n.name)
		n.index = i
		n.connected.Store(l.GetConnected())
		s.nodes = append(s.nodes, n)
	}
	closeAll(slices.Collect(maps.Values(open)))
	return nil
}

// describe returns the node's tables by module.
func (n *node) describe(ctx context.Context) (map[string]table, error) {
	var resp *rowv1.DescribeResponse
	err := n.call(ctx, func(ctx context.Context) (err error) {
		resp, err = n.api.Describe(ctx, new(rowv1.DescribeRequest), grpc.MaxCallRecvMsgSize(maxMessage))
		return err
	})
	if err != nil {
		return nil, err
	}
	offset := time.Until(resp.GetTime().AsTime())
	tables := make(map[string]table)
	for _, t := range resp.GetTables() {
		columns, err := rowproto.DecodeColumns(t.GetColumns())
		if err != nil {
			return nil, malformed(err)
		}
		tables[t.GetModule()] = table{t, columns, offset, resp.GetTime().AsTime().Add(-t.GetLag().AsDuration())}
	}
	return tables, nil
}

// Close releases the connections. Close all streams first.
func (s *Snapshot) Close() { closeAll(s.nodes) }

// Modules returns the sorted names of the tables that some node stores. See [rowset.ModuleOf].
// It leaves out the tables of counts, which only a program can read.
func (s *Snapshot) Modules() []string {
	names := make(map[string]bool)
	for _, tables := range s.tables {
		for name := range tables {
			if !requestcount.IsTable(name) {
				names[name] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// Starting reports whether the servers are starting a module on a connected node. It is false
// for a caller who may not list modules.
func (s *Snapshot) Starting(module string) bool {
	m := s.modules[module]
	return m.GetRollout().GetState() == modulev1.RolloutState_ROLLOUT_STATE_PREFLIGHT ||
		slices.ContainsFunc(m.GetInstances(), func(i *modulev1.Instance) bool {
			state := i.GetState()
			starting := state == modulev1.InstanceState_INSTANCE_STATE_PENDING || state == modulev1.InstanceState_INSTANCE_STATE_STARTING
			return !i.GetAbsent() && starting
		})
}

// Columns returns the columns of all stored versions of a module. A name appears once
// for each of its types. The error is NotFound if no node has the module.
func (s *Snapshot) Columns(module string) (Columns, error) {
	var columns, previous Columns
	for _, tables := range s.tables {
		if next := tables[module].columns; !slices.Equal(next, previous) {
			columns, previous = columns.Merge(next), next
		}
	}
	if len(columns) > 0 {
		return columns, nil
	}
	_, failures := s.selectNodes(s.nodes, module)
	others := listTables(slices.Values(s.tables), rowset.ModuleOf(module))
	switch {
	case len(failures) > 0:
		return nil, errs.New(codes.Unavailable, ReasonIncomplete,
			"module %q not found on the nodes that answered; %s", module, describeFailures(failures)).
			WithHint("try again; an operator can check the name with 'trivet module list'")
	case len(others) > 0:
		return nil, tableNotFound(module, others)
	case s.modules[rowset.ModuleOf(module)] != nil:
		return nil, errs.Errorf(codes.NotFound, "module %s has no stored rows on the selected nodes", module).
			WithHint("run 'trivet module status %s' to see where it runs", rowset.ModuleOf(module))
	}
	return nil, moduleNotFound(module, s.modules)
}

// A Source describes a module on one node.
type Source struct {
	Node    string
	Running bool
	// IgnoresTLS is set if the module records requests, but not the requests inside TLS.
	IgnoresTLS bool
	// Start is the time from which the node has rows, apart from gaps. It is zero if the
	// module has never run there.
	Start time.Time
	// End is the time up to which the node had processed its events when it answered. Like
	// Start, it is on the node's clock.
	End time.Time
	// ClockOffset is how far the node's clock is ahead of the local one. The time that
	// the node's response took to arrive makes it too small.
	ClockOffset time.Duration
}

// Sources describes a module on each node that has answered, sorted by node name. A node
// that does not know the module has only its name set.
func (s *Snapshot) Sources(module string) []Source {
	var sources []Source
	for _, n := range s.nodes {
		if s.tables[n.index] == nil {
			continue
		}
		t := s.tables[n.index][module]
		state := t.GetState()
		source := Source{
			Node:        n.name,
			Running:     state.GetRunning(),
			IgnoresTLS:  state.GetIgnoresTls(),
			ClockOffset: t.clockOffset,
			End:         t.end,
		}
		if start := t.GetStartTime(); start != nil {
			source.Start = start.AsTime()
		}
		sources = append(sources, source)
	}
	return sources
}

// Warnings returns the warnings about all scans so far.
func (s *Snapshot) Warnings() []Warning { return s.log.list() }

func (s *Snapshot) markFailed(n *node, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failures[n] = err
}

// selectNodes returns the candidates that store the module, and the failures of the candidates
// that might store it.
func (s *Snapshot) selectNodes(candidates []*node, module string) (nodes []*node, failures []Failure) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if text := describeTricorders(s.modules[module]); text != "" && len(s.reader.Nodes) == 0 {
		s.log.add(Warning{Kind: WarningNode, Message: text})
	}
	for _, n := range candidates {
		t, stored := s.tables[n.index][module]
		switch err := s.failures[n]; {
		case !stored && s.tables[n.index] != nil:
			// The node has answered, and has no rows of this module.
		case errs.Reason(err) == feature.ReasonMissing:
			// Trying again cannot complete the result.
			text := "left out: " + errs.From(err).Message
			s.log.add(Warning{Kind: WarningDegraded, Node: n.name, Module: rowset.ModuleOf(module), Message: text})
		case !stored && excludes(s.modules[rowset.ModuleOf(module)], n.name):
			s.log.add(Warning{
				Kind:    WarningNode,
				Node:    n.name,
				Module:  rowset.ModuleOf(module),
				Message: "skipped: the node is unreachable, but the module is not deployed to it",
			})
		case err != nil:
			failures = append(failures, Failure{n.name, err})
		case t.GetError() != "":
			failures = append(failures, Failure{n.name, errors.New(t.GetError())})
		default:
			nodes = append(nodes, n)
		}
	}
	return nodes, failures
}

// tolerate turns failures into warnings if the scope allows a partial result, and
// into an error otherwise.
func (s *Snapshot) tolerate(module string, failures ...Failure) error {
	if len(failures) > 0 && !s.scope.Partial {
		err := errs.New(codes.Unavailable, ReasonIncomplete, "cannot read all rows of %s: %s", module, describeFailures(failures))
		if i := slices.IndexFunc(failures, func(f Failure) bool { return errors.Is(f.Err, errDisconnected) }); i >= 0 {
			return err.WithHint("add --partial to use the other nodes; "+
				"if the node is gone for good, an operator can run 'trivet admin node delete %s'", errs.ShellQuote(failures[i].Node))
		}
		if errors.Is(failures[0].Err, errStalled) {
			return err.WithHint(slowHint + ", or add --partial to use the other nodes")
		}
		return err.WithHint("add --partial to use the other nodes")
	}
	for _, f := range failures {
		s.log.add(Warning{
			Kind:    WarningNode,
			Node:    f.Node,
			Module:  rowset.ModuleOf(module),
			Message: "rows are missing from the result: " + errs.From(f.Err).Message,
		})
	}
	return nil
}

// noAnswer returns the error for an operation that failed on every node.
func noAnswer(failures []Failure) error {
	if isPermanent(failures[0].Err) {
		return failures[0].Err
	}
	// A node that refuses has answered, and has said why.
	if !slices.ContainsFunc(failures, func(f Failure) bool { return errs.Code(f.Err) != codes.FailedPrecondition }) {
		return errs.Errorf(codes.FailedPrecondition, "%s", describeFailures(failures))
	}
	err := errs.Errorf(codes.Unavailable, "no node answered: %s", describeFailures(failures))
	if errors.Is(failures[0].Err, errStalled) {
		return err.WithHint(slowHint)
	}
	return err.WithHint("run 'trivet admin node list' to see which nodes are connected")
}

func describeFailures(failures []Failure) string {
	var parts []string
	for _, f := range failures[:min(len(failures), maxNamedFailures)] {
		parts = append(parts, fmt.Sprintf("node %s: %s", f.Node, errs.From(f.Err).Message))
	}
	if more := len(failures) - len(parts); more > 0 {
		parts = append(parts, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(parts, "; ")
}
