//go:build linux

package files

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/module/eventfile"
	"trivet/node/module/instance"
	"trivet/rowset"
	ft "trivet/test/kit/formattest"
)

// TestReleasedModule opens a signed bundle, and runs its guest on saved events.
func TestReleasedModule(t *testing.T) { ft.Run(t, "module", writeModule, readModule) }

func writeModule(t *testing.T, dir string) {
	ft.Trivet(t, "module", "init", "exits", "--wasm=c")
	ft.Trivet(t, "module", "build", "./exits", "--key-file=key")
	ft.Check(os.RemoveAll(filepath.Join(dir, "exits")))
	ft.Check(os.RemoveAll(filepath.Join(dir, ".cache")))
	var file bytes.Buffer
	events := ft.Must(eventfile.NewWriter(&file, ft.Must(modbundle.Open(readFile(dir, "exits.trivet")))))
	for i, pid := range []uint32{7, 8, 7, 9} {
		at := time.Duration(i+1) * time.Second
		event := ft.Must(binary.Append(nil, binary.LittleEndian, struct {
			Time, Cgroup uint64
			PID, UID     uint32
			Command      [16]byte
		}{uint64(at), 42, pid, 1000, [16]byte{'s', 'h'}}))
		ft.Check(eventfile.Call{Time: at, Event: event}.Encode(events))
		if i >= 2 {
			ft.Check(eventfile.Call{Time: at, Tick: true}.Encode(events))
		}
	}
	ft.Check(events.Close())
	ft.Check(os.WriteFile(filepath.Join(dir, "exits.events"), file.Bytes(), 0o600))
}

func readModule(t *testing.T, dir string) any {
	raw := readFile(dir, "exits.trivet")
	b := ft.Must(modbundle.Open(raw))
	trusted := ft.Must(modbundle.ReadKeys([]string{filepath.Join(dir, "key.pub")}))
	signer := ft.Must(modbundle.Verify(trusted, modbundle.DigestOf(raw), readFile(dir, "exits.trivet.sig")))
	events := ft.Must(eventfile.NewReader(bytes.NewReader(readFile(dir, "exits.events")), b))
	var rows []string
	ft.Must(instance.Replay(t.Context(), instance.Config{
		Bundle: b, Log: func(line string) { t.Error(line) }, Warn: func(line string) { t.Error(line) },
		Sink: func(_ int, block rowset.Block) { rows = append(rows, formatRows(block)...) },
	}, events))
	return map[string]any{
		"manifest": b.Manifest, "columns": b.Manifest.Split()[0].Schema(), "digest": modbundle.DigestOf(ft.Must(b.Pack())).String(),
		"signer": modbundle.KeyID(signer), "events": events.Header, "rows": rows,
		"signature": fmt.Sprintf("%x", modbundle.Sign(ft.Must(modbundle.ParsePrivateKey(readFile(dir, "key"))), modbundle.DigestOf(raw))),
	}
}
