package rows

import (
	"context"
	"fmt"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/internal/errs"
	"trivet/internal/rows/rowproto"
	modulev1 "trivet/proto/trivet/module/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/rowset"
	"trivet/test/kit/errtest"
)

var (
	pidColumns     = Columns{{Name: "pid", Type: rowset.Uint}}
	errUnavailable = errs.Errorf(codes.Unavailable, "gone")
)

// A fakeNode stores one row of the module m.
type fakeNode struct {
	rowsvc.RowsClient
	// silent means that the node did not answer when the snapshot was taken, and empty that it lacks the module.
	silent, empty bool
	// columns replaces the columns of the row, and err the end of the scan.
	columns Columns
	err     error
}

func (f fakeNode) Scan(context.Context, *rowv1.ScanRequest, ...grpc.CallOption) (grpc.ServerStreamingClient[rowv1.ScanResponse], error) {
	block := Block{Columns: pidColumns, Len: 1, Data: rowset.AppendNumber(nil, 7)}
	if f.columns != nil {
		block.Columns = f.columns
	}
	return &fakeStream{next: &rowv1.ScanResponse{Block: rowproto.EncodeBlock(block)}, err: f.err}, nil
}

type fakeStream struct {
	grpc.ClientStream
	next *rowv1.ScanResponse
	err  error
}

func (s *fakeStream) Recv() (*rowv1.ScanResponse, error) {
	resp := s.next
	s.next = nil
	switch {
	case resp != nil:
		return resp, nil
	case s.err != nil:
		return nil, s.err
	}
	return nil, io.EOF
}

// newSnapshot returns a snapshot of nodes with the names n0, n1 and so on.
func newSnapshot(partial bool, fakes ...fakeNode) *Snapshot {
	s := &Snapshot{reader: new(Reader), scope: Scope{Partial: partial}, failures: make(map[*node]error)}
	for i, f := range fakes {
		n := &node{reader: s.reader, name: fmt.Sprint("n", i), index: i, api: f}
		n.connected.Store(true)
		tables := map[string]table{"m": {Table: new(rowv1.Table), columns: pidColumns}}
		switch {
		case f.silent:
			tables, s.failures[n] = nil, errDisconnected
		case f.empty:
			clear(tables)
		}
		s.nodes, s.tables = append(s.nodes, n), append(s.tables, tables)
	}
	return s
}

// scanAll returns the sorted names of the nodes that have sent rows, followed by the warnings.
func scanAll(ctx context.Context, s *Snapshot, req ScanRequest) (got []string, _ error) {
	err := s.Visit(ctx, req, func(b Batch) error {
		got = append(got, b.Node)
		return nil
	})
	if err != nil {
		return nil, err
	}
	slices.Sort(got)
	for _, w := range s.Warnings() {
		got = append(got, w.String())
	}
	return got, nil
}

func TestScanAccountsForEveryNode(t *testing.T) {
	t.Parallel()
	const incomplete, missing = ReasonIncomplete + ": ", "m on node n1: rows are missing from the result: "
	silent, broken := fakeNode{silent: true}, fakeNode{err: errUnavailable}
	onFirstNode := &modulev1.Module{Deployed: true, Selector: map[string]string{"zone": "a"}, Instances: []*modulev1.Instance{{Node: "n0"}}}
	for _, test := range []struct {
		name    string
		nodes   []fakeNode
		partial bool
		module  *modulev1.Module
		req     ScanRequest
		want    []string
		wantErr string
	}{
		{name: "a node without the module", nodes: []fakeNode{{}, {empty: true}, {}}, want: []string{"n0", "n2"}},
		{name: "a silent node", nodes: []fakeNode{{}, silent}, wantErr: incomplete + "node n1: the node is not connected"},
		{name: "a silent node, partial", nodes: []fakeNode{{}, silent}, partial: true, want: []string{"n0", missing + "the node is not connected"}},
		{
			name: "a silent node that the module avoids", nodes: []fakeNode{{}, silent}, module: onFirstNode,
			want: []string{"n0", "m on node n1: skipped: the node is unreachable, but the module is not deployed to it"},
		},
		{
			name: "a silent node that a condition excludes", nodes: []fakeNode{{}, silent}, want: []string{"n0"},
			req: ScanRequest{Scope: Scope{Conditions: []Condition{{Column: "node", Operator: "!=", Values: []string{"n1"}}}}},
		},
		{name: "a broken stream", nodes: []fakeNode{{}, broken}, wantErr: incomplete + "node n1: gone"},
		{name: "a broken stream, partial", nodes: []fakeNode{{}, broken}, partial: true, want: []string{"n0", "n1", missing + "gone"}},
		{name: "only broken streams, partial", nodes: []fakeNode{broken, broken}, partial: true, wantErr: "UNAVAILABLE: no node answered"},
		{name: "an unknown module", nodes: []fakeNode{{empty: true}}, wantErr: "MODULE_NOT_FOUND"},
		{name: "a module that a silent node may have", nodes: []fakeNode{{empty: true}, silent}, wantErr: incomplete + "on the nodes that answered"},
		{name: "an unknown column", nodes: []fakeNode{{}}, req: ScanRequest{Columns: []string{"x"}}, wantErr: `INVALID_ARGUMENT: unknown column "x"`},
		{name: "an undescribed column", nodes: []fakeNode{{columns: Columns{{Name: "x", Type: rowset.Uint}}}}, wantErr: incomplete + "unexpected column x"},
		{name: "missing IDs", nodes: []fakeNode{{}}, req: ScanRequest{Columns: []string{rowset.ColumnRow}}, wantErr: incomplete + "rows have no IDs"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := newSnapshot(test.partial, test.nodes...)
			s.modules, test.req.Module = map[string]*modulev1.Module{"m": test.module}, "m"
			got, err := scanAll(t.Context(), s, test.req)
			if !errtest.Is(err, test.wantErr) {
				t.Fatalf("got error %v, want %q", err, test.wantErr)
			}
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Errorf("nodes and warnings (-want +got):\n%s", diff)
			}
		})
	}
}

func TestLagConcernsOnlyRecentRows(t *testing.T) {
	t.Parallel()
	end := time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC)
	for name, test := range map[string]struct {
		lag   time.Duration
		until time.Time
		want  int
	}{
		"the usual lag":     {time.Second, time.Time{}, 0},
		"an open period":    {time.Minute, time.Time{}, 1},
		"a later period":    {time.Minute, end.Add(time.Second), 1},
		"a complete period": {time.Minute, end, 0},
	} {
		var log warningLog
		log.addLag("n", "m", table{Table: &rowv1.Table{Lag: durationpb.New(test.lag)}, end: end}, Scope{Until: test.until}.allConditions())
		if got := log.list(); len(got) != test.want {
			t.Errorf("%s: got %v, want %d warnings", name, got, test.want)
		}
	}
}

func TestGapsBecomeOneWarning(t *testing.T) {
	t.Parallel()
	gap := func(workload string, startSecond, endSecond int) []*rowv1.Gap {
		return []*rowv1.Gap{{
			Namespace: "shop", Workload: workload, Cause: "overload",
			StartTime: timestamppb.New(time.Date(2020, 1, 2, 3, 4, startSecond, 0, time.Local)),
			EndTime:   timestamppb.New(time.Date(2020, 1, 2, 3, 4, endSecond, 1, time.Local)),
		}}
	}
	var log warningLog
	log.addGaps("b", gap("web", 20, 30))
	log.addGaps("a", gap("db", 10, 15))
	log.addGaps("c", nil)
	want := []Warning{{
		Kind:    WarningGap,
		Message: "rows of shop/db, shop/web may be missing from 2020-01-02 03:04:10 to 2020-01-02 03:04:31 on node a, node b: overload",
	}}
	if diff := cmp.Diff(want, log.list()); diff != "" {
		t.Errorf("warnings (-want +got):\n%s", diff)
	}
}

func TestWatchReportsEachOutageOnce(t *testing.T) {
	t.Parallel()
	w := &watch{events: make(chan Event, 10), nodes: make(map[string]*nodeState), awaited: make(map[string]bool)}
	wantReports := func(when string, want int) {
		t.Helper()
		w.reportDown(t.Context(), "n", errDisconnected)
		if got := len(w.events); got != want {
			t.Fatalf("%s: got %d reports in all, want %d", when, got, want)
		}
	}
	if !w.claimNode("n", true) || w.claimNode("n", false) {
		t.Fatal("want exactly one stream for a node")
	}
	wantReports("while the stream is open", 0)
	w.markClosed("n")
	wantReports("after it has ended", 1)
	wantReports("in the same outage", 1)
	if !w.markUp("n") {
		t.Error("the node's return is not reported")
	}
	wantReports("in the next outage", 2)
	if !w.claimNode("late", false) || !w.markUp("late") {
		t.Error("a node that joins later is not reported")
	}
}

func TestWatchReportsTheRowsThatItLeavesUnread(t *testing.T) {
	t.Parallel()
	const rowInterval = 100 * time.Millisecond
	for readTime, wantGaps := range map[time.Duration]int{0: 0, rowInterval / 2: 0, 3 * rowInterval: 1, time.Minute: 1} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second+time.Millisecond)
			defer cancel()
			w := &watch{events: make(chan Event)}
			w.wg.Go(func() {
				var behindSince time.Time
				for ticks := time.Tick(rowInterval); ctx.Err() == nil; {
					select {
					case <-ticks:
						_ = w.emitResponse(ctx, Event{Node: "n"}, &behindSince)
					case <-ctx.Done():
					}
				}
			})
			gaps := 0
			_ = w.deliver(ctx, func(e Event) error {
				if e.Gap != "" {
					gaps++
				}
				time.Sleep(readTime)
				return nil
			})
			if gaps != wantGaps {
				t.Errorf("a reader that takes %s for an event got %d gaps, want %d", readTime, gaps, wantGaps)
			}
		})
	}
}
