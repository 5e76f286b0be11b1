//go:build linux

package volumes

import (
	"encoding/binary"
	"errors"
	"os"
	"testing"

	"trivet/node/workload"
	_ "trivet/test/kit/strict"
)

const packetOpen, packetClose, packetRead, packetData = 3, 4, 5, 103

func withLength(text string) string {
	return string(binary.BigEndian.AppendUint32(nil, uint32(len(text)))) + text
}

// newPacket encodes a request whose first argument is a path or a handle.
func newPacket(kind byte, name string, numbers ...uint32) []byte {
	body := append([]byte{kind, 0, 0, 0, 1}, withLength(name)...)
	for _, n := range numbers {
		body = binary.BigEndian.AppendUint32(body, n)
	}
	return []byte(withLength(string(body)))
}

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// exportBare exports a directory without a container. It uses the parent process, because
// startThread may change the root of the main thread.
func exportBare(dir string) Export {
	c := workload.NewContainer("app", nil, nil, workload.NewProcess(os.Getppid()))
	c.Mounts = []string{dir}
	return Export{Containers: map[string]workload.Container{"": c}, Annotate: true}
}
