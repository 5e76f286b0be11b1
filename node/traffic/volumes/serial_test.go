//go:build e2e

package volumes

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
)

func TestHostileClient(t *testing.T) {
	dir := t.TempDir()
	populate(t, dir, "file")
	near, far := net.Pipe()
	done, err := NewServer(prometheus.NewRegistry()).Start(t.Context(), far, exportBare(dir))
	must(t, err)
	const rounds = 200
	go func() {
		for i := range rounds {
			handle := fmt.Sprint(i + 1)
			_, _ = near.Write(slices.Concat(newPacket(packetOpen, dir+"/file", 1, 0), newPacket(packetRead, handle, 0, 0, 4), newPacket(packetClose, handle)))
		}
	}()
	for i := range 3 * rounds {
		var length uint32
		must(t, binary.Read(near, binary.BigEndian, &length))
		response := make([]byte, length)
		if _, err := io.ReadFull(near, response); err != nil || (i%3 == 1 && response[0] != packetData) {
			t.Fatalf("a read overtook the open of its handle: %q, %v", response, err)
		}
	}
	if _, err := near.Write(newPacket(packetOpen, string(make([]byte, maxRequest)), 1, 0)); err == nil {
		t.Fatal("the server read an oversized request")
	}
	<-done
}
