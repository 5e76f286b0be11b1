package control

import (
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"
)

// FuzzRevision: of what servers say, the highest number is kept and sent back;
// nothing takes it down.
func FuzzRevision(f *testing.F) {
	f.Add("7", "18446744073709551615")
	f.Add("7,x,9", "-1")
	f.Add("", "18446744073709551616")
	f.Fuzz(func(t *testing.T, first, second string) {
		var r revision
		var highest uint64
		for _, said := range []string{first, second} {
			md := metadata.MD{revisionKey: strings.Split(said, ",")}
			r.learn(md)
			for _, text := range md[revisionKey] {
				if n, err := strconv.ParseUint(text, 10, 64); err == nil {
					highest = max(highest, n)
				}
			}
			if got := r.highest.Load(); got != highest {
				t.Fatalf("after %q it is %d, want %d", said, got, highest)
			}
		}
		md, _ := metadata.FromOutgoingContext(r.ask(t.Context()))
		want := strconv.FormatUint(highest, 10)
		if highest == 0 {
			want = ""
		}
		if got := strings.Join(md.Get(revisionKey), ","); got != want {
			t.Errorf("it asks for %q, want %q", got, want)
		}
	})
}
