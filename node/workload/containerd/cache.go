//go:build linux

package containerd

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"trivet/internal/sys/fsutil"
)

// Files in Config.Dir.
const (
	recordsFile = "containers.yaml"
	pausedFile  = "paused.yaml"
)

// recordCache stores the last list so that the node can start while containerd is
// down.
type recordCache struct {
	// Boot is the kernel's boot ID. PIDs are meaningless after a reboot.
	Boot    string    `json:"boot"`
	Records []*record `json:"records"`
}

// bootID returns "" if the ID is unknown, which disables the cache.
func bootID() string {
	raw, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(raw))
}

// saveCache writes the running containers to disk.
func (s *Source) saveCache() {
	var running []*record
	for _, r := range s.records {
		if r.PID != 0 {
			running = append(running, r)
		}
	}
	if err := writeStateFile(s.cfg.Dir, recordsFile, recordCache{bootID(), running}); err != nil {
		s.cfg.Logger.Warn("cannot save container cache", "err", err)
	}
}

// loadCache returns the cached records from this boot.
func (s *Source) loadCache() []*record {
	var m recordCache
	if err := readStateFile(s.cfg.Dir, recordsFile, &m); err != nil {
		s.cfg.Logger.Warn("cannot load container cache", "err", err)
	}
	if m.Boot == "" || m.Boot != bootID() {
		return nil
	}
	return refreshProcesses(m.Records)
}

// writeStateFile stores v in a file of dir, which is Config.Dir, as JSON. See [fsutil.Save].
func writeStateFile(dir, name string, v any) error {
	if dir == "" {
		return nil
	}
	raw, err := json.Marshal(v)
	if err != nil {
		return err
	}
	path := filepath.Join(dir, name)
	return fsutil.Save(path, func() error {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
		return fsutil.WriteFile(path, raw, 0o600)
	})
}

// readStateFile decodes a file of dir into v. A missing file leaves v unchanged.
func readStateFile(dir, name string, v any) error {
	if dir == "" {
		return nil
	}
	raw, err := os.ReadFile(filepath.Join(dir, name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := json.Unmarshal(raw, v); err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}
	return nil
}

// refreshProcesses returns copies of records in which exited processes are cleared.
// It does not contact containerd.
func refreshProcesses(records []*record) []*record {
	var out []*record
	for _, r := range records {
		now := *r
		now.setProcess(r.PID)
		if now.Net != r.Net {
			now.setProcess(0) // the process has exited, and another may have its PID
		}
		out = append(out, &now)
	}
	return out
}
