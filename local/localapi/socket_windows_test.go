package localapi

import (
	"crypto/rand"
	"strings"
	"testing"

	"github.com/Microsoft/go-winio"
)

func TestForeignPipe(t *testing.T) {
	socket := rand.Text()
	ln, err := winio.ListenPipe(pipeName(socket), &winio.PipeConfig{SecurityDescriptor: "O:BAD:(A;;FA;;;WD)"})
	if err != nil {
		t.Skip("only an administrator can give a pipe away: ", err)
	}
	defer ln.Close()
	go func() {
		if conn, err := ln.Accept(); err == nil {
			defer conn.Close()
			_, _ = conn.Read(make([]byte, 1))
		}
	}()
	if _, err := dial(t.Context(), socket); err == nil || !strings.Contains(err.Error(), "another user") {
		t.Errorf("dial() = %v, want a refusal", err)
	}
}
