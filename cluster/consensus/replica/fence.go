//go:build linux

package replica

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"trivet/internal/sys/fsutil"
)

// fencedFile lists the IDs of the servers that [Recover] dropped, one per line. Their
// configuration still includes this server, so a majority of them could otherwise
// return, elect a leader and overwrite the recovered log.
const fencedFile = "fenced-servers"

func loadFenced(dir string) ([]string, error) {
	raw, err := os.ReadFile(filepath.Join(dir, fencedFile))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("read fenced servers: %w", err)
	}
	return strings.Fields(string(raw)), nil
}

// listDropped returns the IDs of the servers that are not in next.
func listDropped(servers []raft.Server, next raft.Configuration) (ids []string) {
	for _, s := range servers {
		if !hasServer(next, s.ID) {
			ids = append(ids, string(s.ID))
		}
	}
	return ids
}

// addFenced adds IDs to fencedFile.
func addFenced(dir string, added []string) error {
	ids, err := loadFenced(dir)
	if err != nil {
		return err
	}
	ids = slices.Compact(slices.Sorted(slices.Values(append(ids, added...))))
	if err := fsutil.WriteFile(filepath.Join(dir, fencedFile), []byte(strings.Join(ids, "\n")+"\n"), 0o600); err != nil {
		return fmt.Errorf("write fenced servers: %w", err)
	}
	return nil
}

func hasServer(conf raft.Configuration, id raft.ServerID) bool {
	return slices.ContainsFunc(conf.Servers, func(s raft.Server) bool { return s.ID == id })
}

// isFenced reports whether a recovery dropped the server. A listed server can be a
// member if an operator added it again.
func (b *addressBook) isFenced(id raft.ServerID) bool {
	if !slices.Contains(b.fenced, string(id)) {
		return false
	}
	r := b.raft.Load()
	return r == nil || !hasServer(r.GetConfiguration().Configuration(), id)
}
