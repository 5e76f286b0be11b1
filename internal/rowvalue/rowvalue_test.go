package rowvalue

import (
	"math"
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	rowv1 "trivet/proto/trivet/row/v1"
)

func TestRoundTrip(t *testing.T) {
	t.Parallel()
	want := []any{
		nil, uint64(math.MaxUint64), uint64(0), int64(math.MinInt64), -0.5, true, false, "", "text",
		[]byte{0, 1},
		time.Unix(1, 2), -time.Second, netip.MustParseAddr("10.0.0.7"), netip.MustParseAddr("fe80::1"),
	}
	raw, err := proto.Marshal(EncodeRow(want))
	if err != nil {
		t.Fatal(err)
	}
	row := new(rowv1.Row)
	if err := proto.Unmarshal(raw, row); err != nil {
		t.Fatal(err)
	}
	var got []any
	for _, v := range row.GetValues() {
		got = append(got, Decode(v))
	}
	if diff := cmp.Diff(want, got, cmp.Comparer(func(a, b netip.Addr) bool { return a == b })); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
