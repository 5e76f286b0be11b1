package daemon

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/enroll"
	"trivet/internal/pki"
)

// enrolFirst gets the first bundle of a server or node, if dir has none and
// there is a token. It asks until a server answers, or the process is told to
// stop: the servers may start later.
func enrolFirst(ctx context.Context, a *cli.App, dir string, req enroll.Request) error {
	if req.Token == "" || bundleThere(dir) {
		return nil
	}
	token, err := a.ReadToken(req.Token)
	if err != nil {
		return err
	}
	req.Token = token
	answer, err := enroll.Join(ctx, dir, req)
	if err != nil {
		return fmt.Errorf("get the first certificate of %s %s: %w", req.Role, req.Name, err)
	}
	a.Printer().Notef("got a certificate for %s, in %s", answer.Bundle.ID, dir)
	return nil
}

// bundleThere tells whether there is a bundle, whole or not, in dir.
func bundleThere(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, pki.ChainFile))
	return err == nil
}
