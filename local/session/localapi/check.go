package localapi

import (
	"context"
	"errors"
	"net/http"
	"os"
	"path/filepath"
)

// Check serves and calls a method on the file system of stateDir, which need not exist. It
// removes all that it creates, and no other process sees its socket.
func Check(ctx context.Context, stateDir string) error {
	for _, err := os.Stat(stateDir); err != nil && stateDir != filepath.Dir(stateDir); _, err = os.Stat(stateDir) {
		stateDir = filepath.Dir(stateDir)
	}
	dir, err := os.MkdirTemp(stateDir, ".check")
	if err != nil {
		return err
	}
	defer func() { _, _ = os.Remove(socketDir(dir)), os.Remove(dir) }()
	const ping Method[struct{}, struct{}] = "/ping"
	mux := http.NewServeMux()
	ping.Handle(mux, func(_ context.Context, in struct{}) (struct{}, error) { return in, nil })
	stop, err := Serve(dir, mux)
	if err != nil {
		return err
	}
	defer stop()
	replies, err := ping.CallAll(ctx, dir, struct{}{})
	switch {
	case err != nil:
		return err
	case len(replies) == 0:
		return errors.New("the file system does not support locks")
	}
	return replies[0].Err
}
