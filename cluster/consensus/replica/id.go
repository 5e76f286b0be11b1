//go:build linux

package replica

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/google/uuid"
	"github.com/hashicorp/raft"

	"trivet/cluster/consensus/logstore"
	"trivet/internal/format"
	"trivet/internal/sys/fsutil"
)

const (
	// idFile holds the server's UUID, followed by pristineMarker until the server
	// first has Raft state.
	idFile         = "server-id"
	pristineMarker = "new"
	// clusterFile holds the name of the cluster that the directory belongs to.
	clusterFile = "cluster-name"
)

// identity is the content of idFile.
type identity struct {
	id string
	// generated reports that the ID is new and not yet saved.
	generated bool
	// pristine reports that the server has never had Raft state, so it cannot have
	// lost any.
	pristine bool
}

// loadID reads the server's ID or generates one. It is the first access to a data directory.
func loadID(dir string) (identity, error) {
	if err := format.CheckDir(dir, layoutVersion); err != nil {
		return identity{}, err
	}
	raw, err := os.ReadFile(filepath.Join(dir, idFile))
	if errors.Is(err, os.ErrNotExist) {
		return identity{id: uuid.NewString(), generated: true, pristine: true}, nil
	}
	if err != nil {
		return identity{}, fmt.Errorf("read server id: %w", err)
	}
	fields := strings.Fields(string(raw))
	pristine := len(fields) == 2 && fields[1] == pristineMarker
	if len(fields) != 1 && !pristine {
		return identity{}, fmt.Errorf("%w: %s is damaged", ErrForeignData, filepath.Join(dir, idFile))
	}
	if _, err := uuid.Parse(fields[0]); err != nil {
		return identity{}, fmt.Errorf("%w: %s is not a UUID: %w", ErrForeignData, filepath.Join(dir, idFile), err)
	}
	return identity{id: fields[0], pristine: pristine}, nil
}

// saveID atomically writes the ID. It syncs the Raft directory first, so that the
// ID is never durable without the log.
func saveID(dir string, i identity) error {
	line := i.id
	if i.pristine {
		line += " " + pristineMarker
	}
	err := fsutil.SyncDir(filepath.Join(dir, raftDir))
	if err == nil {
		err = fsutil.WriteFile(filepath.Join(dir, idFile), []byte(line+"\n"), 0o600)
	}
	if err != nil {
		return fmt.Errorf("write server id: %w", err)
	}
	return nil
}

// checkCluster verifies that dir belongs to the named cluster, recording the name
// on first use.
func checkCluster(dir, name string) error {
	if name == "" {
		return nil
	}
	path := filepath.Join(dir, clusterFile)
	raw, err := os.ReadFile(path)
	switch {
	case errors.Is(err, os.ErrNotExist):
		if err := fsutil.WriteFile(path, []byte(name+"\n"), 0o600); err != nil {
			return fmt.Errorf("write the cluster's name: %w", err)
		}
		return nil
	case err != nil:
		return fmt.Errorf("read the cluster's name: %w", err)
	}
	if got := strings.TrimSpace(string(raw)); got != name {
		return fmt.Errorf("%w: %s belongs to cluster %q, but the certificate is for cluster %q", ErrForeignData, dir, got, name)
	}
	return nil
}

// markingStore calls mark on Raft's first real write, before Raft can act on it.
// The mark lets Open detect a partially wiped directory, whose server has lost its
// votes.
type markingStore struct {
	raft.StableStore
	once sync.Once
	mark func() error
}

func newMarkingStore(store *logstore.Store, dir string, self identity) *markingStore {
	return &markingStore{StableStore: store, mark: func() error {
		if !self.pristine {
			return nil
		}
		if err := saveID(dir, identity{id: self.id}); err != nil {
			return store.Abort(idFile, err) // Raft would panic on the error
		}
		return nil
	}}
}

// SetUint64 implements raft.StableStore.
func (b *markingStore) SetUint64(key []byte, v uint64) error {
	if err := b.StableStore.SetUint64(key, v); err != nil || v == 0 {
		return err // Raft stores term 0 at startup
	}
	return b.markOnce()
}

// Set implements raft.StableStore.
func (b *markingStore) Set(key, v []byte) error {
	if err := b.StableStore.Set(key, v); err != nil {
		return err
	}
	return b.markOnce()
}

func (b *markingStore) markOnce() (err error) {
	b.once.Do(func() { err = b.mark() })
	return err
}

// undoPartialBootstrap returns a server that crashed during bootstrap to its pristine
// state, so that it can bootstrap again. Raft writes term 1 and then the first entry,
// and refuses to bootstrap once it has a term. The first election is for term 2, so
// such a server has neither voted nor acknowledged an entry.
func undoPartialBootstrap(dir string, self *identity, store *logstore.Store) error {
	term, termErr := store.GetUint64(currentTerm)
	last, indexErr := store.LastIndex()
	if err := errors.Join(termErr, indexErr); err != nil || term != 1 || last != 0 || self.generated {
		return err
	}
	// Mark the ID first: a pristine ID with state is valid, and the reverse is not.
	self.pristine = true
	if err := saveID(dir, *self); err != nil {
		return err
	}
	return store.SetUint64(currentTerm, 0)
}
