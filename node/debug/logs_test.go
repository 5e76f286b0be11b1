package debug_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/logentry"
	"trivet/test/wait"
)

var (
	withChildren = &logentry.LogFilter{Filter: &logentry.LogFilter_WithChildren_{}}
	onlyLeveled  = &logentry.LogFilter{Filter: &logentry.LogFilter_OnlyLeveled_{}}
)

func (r *rig) say(dn string, n int) {
	for i := range n {
		r.logs.Append(logtree.Raw(dn, fmt.Sprint(dn, " ", i), 0))
	}
}

func TestBacklogComesInBoundedChunks(t *testing.T) {
	t.Parallel()
	r := newRig(t, nil)
	r.say("a", 4500)
	big := strings.Repeat("x", logtree.MaxText)
	for range 100 { // 6.4 MiB, more than a client takes at once
		r.logs.Append(logtree.Leveled("b", time.Now(), logentry.LeveledLogSeverity_INFO, "", big))
	}
	stream, err := r.client().GetLogs(t.Context(), &debugapi.GetLogsRequest{
		Filters: []*logentry.LogFilter{withChildren}, BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL,
	})
	if err != nil {
		t.Fatal(err)
	}
	var sizes []int
	total := 0
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		if len(m.GetStreamEntries()) != 0 {
			t.Error("the backlog has entries of the stream")
		}
		sizes = append(sizes, len(m.GetBacklogEntries()))
		total += len(m.GetBacklogEntries())
	}
	if total != 4600 || len(sizes) < 8 || sizes[0] != 2000 {
		t.Errorf("%d entries came in chunks of %v", total, sizes)
	}
}

func TestStreamFollowsBacklogWithoutGapOrRepetition(t *testing.T) {
	t.Parallel()
	r := newRig(t, nil)
	r.say("a", 10)
	stream, err := r.client().Logs(t.Context(), &debugapi.GetLogsRequest{
		Dn: "a", BacklogMode: debugapi.GetLogsRequest_BACKLOG_COUNT, BacklogCount: 3,
		StreamMode: debugapi.GetLogsRequest_STREAM_UNBUFFERED,
	})
	if err != nil {
		t.Fatal(err)
	}
	m, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	if got := m.GetBacklogEntries(); len(got) != 3 || got[0].GetRaw().GetData() != "a 7" {
		t.Errorf("backlog %v", got)
	}
	r.say("b", 5) // not asked for, in the stream neither
	r.say("a.c", 5)
	r.say("a", 2)
	for i := range 2 {
		m, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if got := m.GetStreamEntries(); len(got) != 1 || got[0].GetRaw().GetData() != fmt.Sprint("a ", i) {
			t.Errorf("stream %v", m)
		}
	}
}

func TestTheCallEndsAtOnceWhenTheClientGoes(t *testing.T) {
	t.Parallel()
	r := newRig(t, nil)
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := r.client().GetLogs(ctx, &debugapi.GetLogsRequest{
		Dn: "silent", BacklogMode: debugapi.GetLogsRequest_BACKLOG_DISABLE, StreamMode: debugapi.GetLogsRequest_STREAM_UNBUFFERED,
	})
	if err != nil {
		t.Fatal(err)
	}
	r.records(1)
	cancel()
	if _, err := stream.Recv(); status.Code(err) != codes.Canceled {
		t.Errorf("the client sees %v", err)
	}
	// Nothing is logged there: only the client's leaving can have ended it.
	if end := r.records(2)[1]; end.Code != codes.Canceled.String() {
		t.Errorf("the call ended with %+v", end)
	}
	if n := r.logs.Stats().Readers; n != 0 {
		t.Errorf("%d readers are left", n)
	}
}

// TestASlowClientIsToldWhatItMissed: the client does not read while more is logged
// than the node keeps. Entries and missed ones together are all that there were.
func TestASlowClientIsToldWhatItMissed(t *testing.T) {
	t.Parallel()
	for name, filters := range map[string][]*logentry.LogFilter{"raw": nil, "leveled": {onlyLeveled}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRig(t, nil)
			conn := r.dial(grpc.WithInitialWindowSize(1<<16), grpc.WithInitialConnWindowSize(1<<16))
			desc := &grpc.StreamDesc{ServerStreams: true}
			stream, err := conn.NewStream(t.Context(), desc, "/metropolis.proto.api.NodeDebugService/GetLogs")
			if err != nil {
				t.Fatal(err)
			}
			err = errors.Join(stream.SendMsg(&debugapi.GetLogsRequest{
				Dn: "a", Filters: filters, BacklogMode: debugapi.GetLogsRequest_BACKLOG_DISABLE,
				StreamMode: debugapi.GetLogsRequest_STREAM_UNBUFFERED,
			}), stream.CloseSend())
			if err != nil {
				t.Fatal(err)
			}
			wait.Until(t, "reader registered", func() bool { return r.logs.Stats().Readers > 0 })
			const all = 50_000
			for range all {
				if filters == nil {
					r.logs.Append(logtree.Raw("a", strings.Repeat("x", 100), 0))
				} else {
					r.logs.Append(logtree.Leveled("a", time.Now(), logentry.LeveledLogSeverity_INFO, "", strings.Repeat("x", 100)))
				}
			}
			got, missed := 0, 0
			for got+missed < all {
				m := &debugapi.GetLogsResponse{}
				if err := stream.RecvMsg(m); err != nil {
					t.Fatal(err)
				}
				for _, e := range m.GetStreamEntries() {
					text := e.GetRaw().GetData() + strings.Join(e.GetLeveled().GetLines(), "")
					var n int
					if _, err := fmt.Sscanf(text, "%d entries missed", &n); err == nil {
						missed += n
					} else {
						got++
					}
				}
			}
			if missed == 0 || got+missed != all {
				t.Errorf("%d entries came and %d were missed, of %d", got, missed, all)
			}
		})
	}
}
