//go:build linux

package rowapi_test

import (
	"math"
	"net/netip"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	rowv1 "trivet/proto/trivet/row/v1"
)

func TestGenericClientsGetTypedValues(t *testing.T) {
	f := newFixture(t)
	m := f.Start("m", "u:uint i:int f:float b:bool d:duration ip:ip s:text bad:text none:text")
	next := f.watch(t, &rowv1.WatchRequest{Module: "m", Typed: true})
	if !next().GetState().GetRunning() || len(next().GetBlock().GetColumns()) != 10 {
		t.Fatal("the watch did not begin with the state and the columns")
	}
	m.Add(1, uint64(math.MaxUint64), -1, 0.5, 1, 7, netip.IPv6Loopback(), "é", "\xff", nil)
	scanned, err := first(f.api.Scan(t.Context(), &rowv1.ScanRequest{Module: "m", Typed: true}))
	if err != nil {
		t.Fatal(err)
	}
	const want = `{"values":[{"time":"1"},{"unsigned":"18446744073709551615"},{"signed":"-1"},{"number":0.5},{"boolean":true},{"duration":"7"},{"ip":"::1"},{"text":"é"},{"raw":"/w=="},{}]}`
	for _, b := range []*rowv1.Block{next().GetBlock(), scanned.GetBlock()} {
		if got := strings.Join(strings.Fields(protojson.Format(b.GetRows()[0])), ""); got != want {
			t.Errorf("row = %s, want %s", got, want)
		}
	}
}

func TestTypedRowsComeInSmallMessages(t *testing.T) {
	f := newFixture(t)
	m := f.Start("m", "n:uint")
	const rows = 5000
	for n := range rows {
		m.Add(1, n)
	}
	stream, err := f.api.Scan(t.Context(), &rowv1.ScanRequest{Module: "m", Typed: true})
	if err != nil {
		t.Fatal(err)
	}
	for n := uint64(0); n < rows; {
		resp, err := stream.Recv()
		if got := len(resp.GetBlock().GetRows()); err != nil || got > 2048 {
			t.Fatalf("Recv() = %d rows, %v", got, err)
		}
		for _, row := range resp.GetBlock().GetRows() {
			if got := row.GetValues()[1].GetUnsigned(); got != n {
				t.Fatalf("row %d has the value %d", n, got)
			}
			n++
		}
	}
}
