//go:build linux

package daemon

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
)

// replaceTimeout bounds the attempt to replace a certificate with which the node can start.
const replaceTimeout = 15 * time.Second

// enrollIfNeeded obtains a server's or node's credentials if a token is configured and dir has
// none. It retries until ctx is done, since the servers may start later.
func enrollIfNeeded(ctx context.Context, a *cli.App, dir string, req enroll.Request) error {
	switch {
	case req.Token == "":
		return nil
	case !hasCredentials(dir):
		return join(ctx, a, dir, req)
	case req.Role == pki.RoleNode:
		return replaceIfUnusable(ctx, a, dir, req)
	}
	return nil // a server signs its own certificates
}

// replaceIfUnusable spends a node's token if the servers will not accept the credentials in dir.
// The token may be left over from the first start, so it does not stop a node that can run.
func replaceIfUnusable(ctx context.Context, a *cli.App, dir string, req enroll.Request) error {
	src, err := pki.OpenSource(dir)
	if err == nil && src.Credentials().ValidAt(time.Now()) != nil {
		err = enroll.AwaitRefresh(ctx, src, req.Servers, req.Learned, func(err error) { a.Printer().Notef("%v; retrying", err) })
	}
	if err != nil {
		if joinErr := join(ctx, a, dir, req); joinErr != nil {
			unusable := errs.From(err)
			return errs.New(unusable.Code, unusable.Reason, "%v; %v", err, joinErr).WithHint("%s", unusable.Hint)
		}
		return nil
	}
	if !src.IsRevoked() && !isForOtherRoot(a, req.Token, src.Credentials()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	if err := join(ctx, a, dir, req); err != nil {
		a.Printer().Notef("keeping the credentials in %s: %v", dir, err)
	}
	return nil
}

// isForOtherRoot reports whether a token can be read, and comes from another CA than creds.
func isForOtherRoot(a *cli.App, flag string, creds *pki.Credentials) bool {
	if flag == "-" {
		return false // standard input can be read only once
	}
	text, _ := a.ReadToken(flag) // the file may have been deleted after the first start
	token, err := enroll.ParseToken(text)
	root, _ := pki.HashRootPEM(creds.RootPEM()) // it has been parsed before
	return err == nil && !bytes.Equal(token.RootHash, root)
}

// join exchanges the token of req for credentials, and saves them in dir.
func join(ctx context.Context, a *cli.App, dir string, req enroll.Request) error {
	token, err := a.ReadToken(req.Token)
	if err != nil {
		return err
	}
	req.Token = token
	a.Printer().Notef("enrolling; waiting for one of %s", strings.Join(req.Servers, ", "))
	resp, err := enroll.Join(ctx, dir, req)
	if err != nil {
		return fmt.Errorf("enroll %s %s: %w", req.Role, req.Name, err)
	}
	a.Printer().Notef("enrolled as %s; credentials saved in %s", resp.Credentials.ID, dir)
	return nil
}

// hasCredentials reports whether dir contains a certificate chain.
func hasCredentials(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, pki.ChainFile))
	return err == nil
}
