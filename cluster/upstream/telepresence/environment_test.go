//go:build linux

package telepresence

import (
	"errors"
	"log/slog"
	"strings"
	"testing"

	"trivet/cluster/sessions"
	commandv1 "trivet/proto/trivet/command/v1"
)

// The owner still gets the intercept, with a note in its message.
func TestEnvironmentDecryptionFailure(t *testing.T) {
	t.Parallel()
	opened := 0
	s := New(Config{Sessions: sessions.New(sessions.Config{
		Logger: slog.New(slog.DiscardHandler),
		Environment: func(*commandv1.InterceptRow) (map[string]string, error) {
			opened++
			return nil, errors.New("no such key")
		},
	})})
	row := &commandv1.InterceptRow{Id: "s:one", SealedEnvironment: []byte{1}, Metadata: map[string]string{"a": "b"}}
	got := s.interceptInfo(t.Context(), row, audienceOwner)
	if got.GetId() != "s:one" || len(got.GetEnvironment()) > 0 || !strings.Contains(got.GetMessage(), "no such key") || got.GetMetadata()["a"] != "b" {
		t.Errorf("got %v", got)
	}
	if len(row.GetMetadata()) != 1 {
		t.Error("the row's map was modified")
	}
	for _, audience := range []audience{audienceReader, audienceAgent} {
		if got := s.interceptInfo(t.Context(), row, audience); len(got.GetEnvironment()) > 0 || opened > 1 {
			t.Errorf("audience %d: opened %d times, %v", audience, opened, got)
		}
	}
}
